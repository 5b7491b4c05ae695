//! Gives each Kubernetes node a certificate. The node files a CertificateSigningRequest, and the
//! controller answers it. `docs/adr/0055-kubernetes-by-one-secret.md` has the design.
//!
//! Invariants: a private key never leaves its node. Of what the requester wrote, the controller
//! trusts only the public key. It takes the node's name from fields that the API server sets.

use crate::kubernetes::{KubernetesApi, PAGE_LENGTH, list, text};
use base64::prelude::{BASE64_STANDARD, Engine};
use ogee_client::{MdsCallError, MdsClient};
use ogee_network::net::{Network, TlsConfig, TlsError};
use ogee_proto::access::{Credentials, Holder, Principal};
use ogee_proto::mds::{EnrollNodeRequest, Issued};
use rcgen::{CertificateParams, KeyPair, PKCS_ECDSA_P256_SHA256};
use rustls::pki_types::CertificateSigningRequestDer;
use rustls::pki_types::pem::PemObject;
use serde_json::{Value, json};
use std::convert::Infallible;
use std::io;
use std::path::Path;
use std::time::Duration;
use ureq::http::Method;
use x509_cert::der::Decode;
use x509_cert::request::CertReq;

/// The signer name of our requests. The Helm chart allows only the controller to answer them.
const SIGNER: &str = "csi.ogee/node";
/// Since Kubernetes 1.30, the token of a pod names the pod's node.
const NODE_OF_TOKEN: &str = "authentication.kubernetes.io/node-name";
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Why a node got no certificate.
#[derive(Debug, thiserror::Error)]
pub enum EnrollmentError {
    /// The API server refused, or did not answer.
    #[error("call Kubernetes")]
    Kubernetes(#[from] io::Error),
    /// The key cannot be made or stored.
    #[error(transparent)]
    Key(#[from] TlsError),
    /// The MDS refused the controller, or did not answer.
    #[error(transparent)]
    Mds(#[from] MdsCallError),
    /// The controller got a request from somebody else.
    #[error("only a pod of the node plugin may ask, with Kubernetes 1.30 or later")]
    Outsider,
    /// The request has no key, or the answer no certificate for this node.
    #[error("the request or its answer is not valid; check the clocks, and see: kubectl get csr")]
    Invalid,
    /// The node got a refusal.
    #[error("the request was refused: {message}")]
    Refused {
        /// From the controller, or from the person who denied it.
        message: String,
    },
}

type Result<T> = std::result::Result<T, EnrollmentError>;

/// Gets the node of this pod a certificate in `dir`, unless it has one. Waits for the controller.
pub async fn enroll(api: &KubernetesApi, node: &str, dir: &Path) -> Result<Principal> {
    if let Some(who) = identity(node, dir) {
        return Ok(who);
    }
    let (key, request) = new_request().map_err(TlsError::from)?;
    let mut request = api.call(Method::POST, String::new(), Some(request)).await?;
    let name = name_of(&request).to_owned();
    tracing::info!(target: "controlpath", request = name, "waiting for the controller");
    while is_open(&request) {
        tokio::time::sleep(POLL_INTERVAL).await;
        request = api.call(Method::GET, format!("/{name}"), None).await?;
    }
    if let Some(refusal) = refusal(&request) {
        return Err(EnrollmentError::Refused { message: text(&refusal["message"]).to_owned() });
    }
    credentials(&request, key).ok_or(EnrollmentError::Invalid)?.store(dir)?;
    identity(node, dir).ok_or(EnrollmentError::Invalid)
}

/// The principal of the certificate in `dir`. `None` if files are missing, or the certificate has
/// expired or is another node's, as on a cloned disk.
fn identity(node: &str, dir: &Path) -> Option<Principal> {
    let own = Network::new(Some(&TlsConfig { dir: dir.to_owned() })).ok()?.certificate()?;
    let Holder::Member(who) = &own.holder else { return None };
    (who.enrollment()?.1 == node && !own.life.left().is_zero()).then(|| who.clone())
}

/// A new key as PEM, and the request for its certificate.
fn new_request() -> std::result::Result<(String, Value), rcgen::Error> {
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
    let pem = CertificateParams::default().serialize_request(&key)?.pem()?;
    let request = json!({
        "metadata": {"generateName": "ogee-"},
        "spec": {
            "signerName": SIGNER,
            "usages": ["digital signature", "key encipherment", "client auth"],
            "request": BASE64_STANDARD.encode(pem),
        },
    });
    Ok((key.serialize_pem(), request))
}

/// Extracts the credentials from an answered request, which holds the node's certificate followed
/// by the authority's.
fn credentials(answered: &Value, key: String) -> Option<Credentials> {
    let chain = String::from_utf8(bytes(&answered["status"]["certificate"])?).ok()?;
    let (own, authority) = chain.split_once("\n-----BEGIN")?;
    Some(Credentials {
        authority: format!("-----BEGIN{authority}"),
        authority_key: None,
        certificate: format!("{own}\n"),
        key,
    })
}

fn bytes(field: &Value) -> Option<Vec<u8>> {
    BASE64_STANDARD.decode(text(field)).ok()
}

fn name_of(request: &Value) -> &str {
    text(&request["metadata"]["name"])
}

fn condition<'a>(request: &'a Value, kind: &str) -> Option<&'a Value> {
    list(&request["status"]["conditions"]).iter().find(|one| one["type"] == kind)
}

fn add_condition(request: &mut Value, kind: &str, message: &str) {
    let mut all = list(&request["status"]["conditions"]).to_vec();
    all.push(json!({"type": kind, "status": "True", "reason": "Ogee", "message": message}));
    request["status"]["conditions"] = all.into();
}

fn refusal(request: &Value) -> Option<&Value> {
    condition(request, "Denied").or_else(|| condition(request, "Failed"))
}

fn is_open(request: &Value) -> bool {
    request["status"]["certificate"].is_null() && refusal(request).is_none()
}

/// Checks that a pod of the service account `user` has filed the request, and returns the call to
/// the MDS. An approval by somebody else does not replace this check.
fn check(request: &Value, user: &str) -> Result<EnrollNodeRequest> {
    let spec = &request["spec"];
    let node = match list(&spec["extra"][NODE_OF_TOKEN]) {
        [node] if spec["username"] == user => text(node).to_owned(),
        _ => return Err(EnrollmentError::Outsider),
    };
    let parsed = bytes(&spec["request"])
        .and_then(|pem| CertificateSigningRequestDer::from_pem_slice(&pem).ok())
        .and_then(|der| CertReq::from_der(&der).ok());
    let key = parsed.ok_or(EnrollmentError::Invalid)?.info.public_key.subject_public_key;
    Ok(EnrollNodeRequest { node, public_key: key.raw_bytes().to_vec().into() })
}

/// The controller's side of enrollment. Several may run at once, because the API server accepts
/// only the first answer.
#[derive(Debug)]
pub struct NodeSigner<'a> {
    /// Where the requests are.
    pub api: KubernetesApi,
    /// With the controller's certificate.
    pub mds: &'a MdsClient,
    /// The node plugin in Kubernetes: `system:serviceaccount:NAMESPACE:NAME`.
    pub user: String,
}

impl NodeSigner<'_> {
    /// Answers requests until it is dropped.
    pub async fn run(&self) -> Infallible {
        loop {
            if let Err(error) = self.answer_all().await {
                tracing::warn!(target: "controlpath", %error, "list the requests of nodes");
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn answer_all(&self) -> io::Result<()> {
        let query = format!("?fieldSelector=spec.signerName={SIGNER}&limit={PAGE_LENGTH}");
        let mut next = String::new();
        loop {
            let page = self.api.call(Method::GET, format!("{query}&continue={next}"), None).await?;
            for one in list(&page["items"]).iter().filter(|one| is_open(one)) {
                if let Err(error) = self.answer(one.clone()).await {
                    let request = name_of(one);
                    tracing::warn!(target: "controlpath", request, %error, "answer a node");
                }
            }
            next = text(&page["metadata"]["continue"]).to_owned();
            if next.is_empty() {
                return Ok(());
            }
        }
    }

    async fn issue(&self, request: &Value) -> Result<Issued> {
        Ok(self.mds.enroll_node(check(request, &self.user)?).await?)
    }

    /// Answers one request. Even a transient error fails the request, so that the node shows the
    /// reason. Its pod then files a new one.
    async fn answer(&self, mut request: Value) -> io::Result<()> {
        // Escape the name for the URL, because the requester chooses it and it may contain any
        // character.
        let name = name_of(&request).bytes().map(|byte| format!("%{byte:02X}"));
        let name = Vec::from_iter(name).concat();
        match self.issue(&request).await {
            Ok(Issued { certificate, authority, .. }) => {
                if condition(&request, "Approved").is_none() {
                    add_condition(&mut request, "Approved", "it is from the node plugin");
                    let path = format!("/{name}/approval");
                    request = self.api.call(Method::PUT, path, Some(request)).await?;
                }
                let chain = BASE64_STANDARD.encode([certificate, authority].concat());
                request["status"]["certificate"] = chain.into();
            }
            Err(error) => add_condition(&mut request, "Failed", &error.to_string()),
        }
        self.api.call(Method::PUT, format!("/{name}/status"), Some(request)).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ogee_proto::access::{Authority, CERTIFICATE_LIFE, Certificate};

    fn filed(user: &str, nodes: &[&str]) -> (String, Value) {
        let (key, mut request) = new_request().unwrap();
        request["spec"]["username"] = user.into();
        request["spec"]["extra"][NODE_OF_TOKEN] = nodes.into();
        (key, request)
    }

    #[test]
    fn only_a_pod_of_the_plugin_is_trusted_whoever_has_approved_it() {
        for (user, nodes) in [("other", &["n1"][..]), ("plugin", &[]), ("plugin", &["n1", "n2"])] {
            let (_, mut request) = filed(user, nodes);
            add_condition(&mut request, "Approved", "");
            assert!(matches!(check(&request, "plugin"), Err(EnrollmentError::Outsider)));
        }
    }

    #[test]
    fn a_node_keeps_only_a_living_certificate_for_its_own_name_and_key() {
        let authority = Authority::generate().unwrap();
        let controller: Principal = "operator:csi_a@k8s".parse().unwrap();
        let dir = tempfile::tempdir().unwrap();
        let (key, mut request) = filed("plugin", &["n1"]);
        let asked = check(&request, "plugin").unwrap();
        let mut keeps = |node, key: &str, life| {
            let holder = Holder::Member(controller.node(&asked.node).unwrap());
            let own = authority.sign(&Certificate::new(holder, &asked.public_key, life)).unwrap();
            let chain = BASE64_STANDARD.encode(own + authority.certificate_pem());
            request["status"]["certificate"] = chain.into();
            credentials(&request, key.to_owned()).unwrap().store(dir.path()).unwrap();
            identity(node, dir.path()).is_some()
        };
        assert!(keeps("n1", &key, CERTIFICATE_LIFE));
        assert!(!keeps("n2", &key, CERTIFICATE_LIFE));
        assert!(!keeps("n1", &key, Duration::ZERO));
        // A crash between the files leaves the former key.
        assert!(!keeps("n1", &new_request().unwrap().0, CERTIFICATE_LIFE));
    }
}

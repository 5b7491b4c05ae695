//! Compiles the gRPC messages. The parser is a Rust crate, so users of the SDK need no `protoc`.

use heck::ToSnakeCase;
use protox::prost_reflect::prost_types::FileDescriptorSet;
use std::collections::BTreeSet;

/// For messages that rows and site records hold.
const SERDE: &str =
    "#[derive(serde::Serialize, serde::Deserialize)] #[serde(default, deny_unknown_fields)]";

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=protos");
    let subjects = [
        "volumes",
        "access",
        "topology",
        "attach",
        "nodes",
        "health",
        "chunkservers",
        "recovery",
        "tasks",
        "policies",
        "repositories",
        "pool_moves",
        "peers",
        "mirror",
        "nvme",
        "notify",
    ];
    let files = protox::compile(subjects.map(|name| format!("{name}.proto")), ["protos"])?;
    std::fs::write(std::env::var("OUT_DIR")? + "/services.rs", services_of(&files))?;
    let mut words = String::new();
    for of in files.file.iter().flat_map(|file| &file.enum_type) {
        let values: Vec<&str> = of.value.iter().map(|value| value.name()).collect();
        words += &words_of(of.name(), &values).ok_or("an enum breaks the rule in src/words.rs")?;
    }
    std::fs::write(std::env::var("OUT_DIR")? + "/words.rs", words)?;
    tonic_prost_build::configure()
        .build_client(false)
        .build_server(false)
        .bytes(".")
        .btree_map("labels")
        .btree_map("set")
        .btree_map("zones")
        .btree_map("except_labels")
        .btree_map("volumes_by_state")
        .type_attribute("PolicySpec", SERDE)
        .type_attribute("VolumeFilter", SERDE)
        .type_attribute("WrappedKey", SERDE)
        .skip_debug(["NvmeSecrets", "PeerSecret", "WrappedKey"])
        .skip_debug(["MailEndpoint", "WebhookEndpoint"])
        .type_attribute("Keep", SERDE)
        .type_attribute("MirrorRoundStats", SERDE)
        .type_attribute("Quota", SERDE)
        .type_attribute("VolumeLimits", SERDE)
        .type_attribute("RateLimit", SERDE)
        .type_attribute("LastBackup", SERDE)
        .type_attribute("RepositorySpec", SERDE)
        .type_attribute("RepositorySecrets", SERDE)
        .skip_debug(["RepositorySecrets"])
        .type_attribute("DiskReport", SERDE)
        .type_attribute("DiskFault", SERDE)
        .type_attribute("DiskLocation", SERDE)
        .type_attribute("Drive", SERDE)
        .type_attribute("DriveHealth", SERDE)
        .type_attribute("DiskReport", "#[derive(Eq)]")
        .type_attribute("DiskLocation", "#[derive(Eq)]")
        .type_attribute("PolicySpec", "#[derive(Eq)]")
        .type_attribute("VolumeFilter", "#[derive(Eq)]")
        .compile_fds(files)?;
    Ok(())
}

/// The call of `words!` for one enum. See `src/words.rs`.
fn words_of(name: &str, values: &[&str]) -> Option<String> {
    let prefix = values.first()?.strip_suffix("UNSPECIFIED")?;
    let mut pairs = vec![];
    for value in &values[1..] {
        let word = value.strip_prefix(prefix)?.to_lowercase().replace('_', "-");
        let variant: String =
            word.split('-').map(|part| part[..1].to_uppercase() + &part[1..]).collect();
        pairs.push(format!("{variant} = {word:?}"));
    }
    Some(format!("words!({name}: {});\n", pairs.join(", ")))
}

/// The calls of `messages!` and `services!`. See `src/grpc.rs`.
fn services_of(files: &FileDescriptorSet) -> String {
    let mut messages = BTreeSet::new();
    let mut services = String::new();
    for file in &files.file {
        for service in &file.service {
            let mut unary = String::new();
            let mut streaming = String::new();
            for method in &service.method {
                assert!(!method.client_streaming(), "src/grpc.rs has no streams of requests");
                let [request, reply] = [method.input_type(), method.output_type()]
                    .map(|full_name| full_name.rsplit('.').next().unwrap_or_default());
                messages.extend([request, reply]);
                let name = method.name().to_snake_case();
                let path = format!("/{}.{}/{}", file.package(), service.name(), method.name());
                let list = if method.server_streaming() { &mut streaming } else { &mut unary };
                *list += &format!("{name} {path:?} {request} {reply};\n");
            }
            let name = service.name();
            services += &format!("{name} {{ unary {{\n{unary}}} streaming {{\n{streaming}}} }}\n");
        }
    }
    format!("messages!({});\nservices! {{\n{services}}}\n", Vec::from_iter(messages).join(" "))
}

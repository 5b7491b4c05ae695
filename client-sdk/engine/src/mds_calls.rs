//! One method for each rpc of the MDS. They are generated from `proto/protos`, which also says how
//! each is retried.

use crate::mds_client::{MdsCallError, MdsClient, MdsResult};
use ogee_common::owner::DiskId;
use ogee_proto::MdsErrorKind;
use ogee_proto::grpc::methods;
use ogee_proto::mds as m;

/// Defines the method of one rpc. It has no argument if the request is `Empty`.
macro_rules! client_method {
    ($doc:literal $name:ident() $reply:ident) => {
        #[doc = $doc]
        pub async fn $name(&self) -> MdsResult<m::$reply> {
            self.call(methods::$name, m::Empty::default).await
        }
    };
    ($doc:literal $name:ident($request:ident) $reply:ident) => {
        #[doc = $doc]
        pub async fn $name(&self, request: m::$request) -> MdsResult<m::$reply> {
            self.call(methods::$name, move || request.clone()).await
        }
    };
}

macro_rules! client_methods {
    ($($doc:literal $name:ident $arguments:tt $reply:ident;)+) => {
        impl MdsClient {
            $(client_method! { $doc $name $arguments $reply })+
        }
    };
}

ogee_proto::for_each_rpc!(client_methods);

impl MdsClient {
    /// All policies that the caller may see, in the order of their names.
    pub async fn policies(&self) -> MdsResult<Vec<m::Policy>> {
        let mut all: Vec<m::Policy> = vec![];
        loop {
            let last = all.last().and_then(|policy| policy.spec.as_ref());
            let start_after = last.map(|spec| spec.name.clone()).unwrap_or_default();
            let page = self.list_policies(m::ListPoliciesRequest { start_after }).await?;
            all.extend(page.policies);
            if !page.more {
                return Ok(all);
            }
        }
    }

    /// Translates `disk`, which may be deleted, to its native id in this cluster. Fails with
    /// `not-found` for an id from another cluster that no volume here has adopted.
    pub async fn native_disk(&self, disk: DiskId) -> MdsResult<DiskId> {
        let found = self.get_native_disk(m::GetNativeDiskRequest { disk: disk.into() }).await?;
        found.parsed().ok_or_else(|| {
            let text = format!(
                "disk {disk} belongs to another cluster than {:016x}; check --mds, or if it was \
                 restored here, see: ogee volume adopt --help; if it is mirrored here: \
                 ogee mirror promote --help",
                found.cluster
            );
            MdsCallError::new(MdsErrorKind::NotFound, "get_native_disk", text)
        })
    }
}

//! Compiles the gRPC messages. The parser is a Rust crate, so users of the SDK need no `protoc`.

use heck::ToSnakeCase;
use protox::prost_reflect::prost_types::method_options::IdempotencyLevel;
use protox::prost_reflect::{DescriptorPool, MethodDescriptor};
use std::collections::BTreeSet;

/// For messages that rows and site records hold.
const SERDE: &str =
    "#[derive(serde::Serialize, serde::Deserialize)] #[serde(default, deny_unknown_fields)]";
/// For messages that the SDK offers as they are.
const SCHEMA: &str = "#[derive(utoipa::ToSchema)]";

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=protos");
    let mut paths = vec![];
    for entry in std::fs::read_dir("protos")? {
        paths.push(entry?.path());
    }
    paths.sort();
    let mut compiler = protox::Compiler::new(["protos"])?;
    compiler.include_source_info(true).open_files(paths)?;
    let files = compiler.file_descriptor_set();
    let services = services_of(&compiler.descriptor_pool());
    std::fs::write(std::env::var("OUT_DIR")? + "/services.rs", services)?;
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
        .type_attribute("MirrorSpec", SERDE)
        .type_attribute("VolumeFilter", SERDE)
        .type_attribute("WrappedKey", SERDE)
        .skip_debug(["NvmeSecrets", "PeerSecret", "WrappedKey"])
        .skip_debug(["MailEndpoint", "WebhookEndpoint"])
        .type_attribute("Keep", SERDE)
        .type_attribute("MirrorSyncStats", SERDE)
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
        .type_attribute("PolicySpec", SCHEMA)
        .type_attribute("MirrorSpec", SCHEMA)
        .type_attribute("VolumeFilter", SCHEMA)
        .type_attribute("Keep", SCHEMA)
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

/// The calls of `messages!` and `services!`, and the macro `for_each_rpc!`. See `src/grpc.rs`.
fn services_of(pool: &DescriptorPool) -> String {
    let slow = pool.get_extension_by_name("ogee.mds.v1.slow").expect("common.proto has it");
    let mut messages = BTreeSet::new();
    let mut services = String::new();
    let mut signatures = String::new();
    for service in pool.services() {
        let mut unary = String::new();
        let mut streaming = String::new();
        for method in service.methods() {
            assert!(!method.is_client_streaming(), "src/grpc.rs has no streams of requests");
            let [request, reply] = [method.input(), method.output()].map(|it| it.name().to_owned());
            let name = method.name().to_snake_case();
            let path = format!("/{}/{}", service.full_name(), method.name());
            if method.is_server_streaming() {
                streaming += &format!("{name} {path:?} {request} {reply};\n");
            } else {
                let effect = effect_of(&method);
                let is_slow = effect == "Once" || method.options().has_extension(&slow);
                unary += &format!("{name} {path:?} {request} {reply} {effect} {is_slow};\n");
                let argument = if request == "Empty" { "" } else { &request };
                signatures += &format!("{:?} {name}({argument}) {reply};\n", comment_of(&method));
            }
            messages.extend([request, reply]);
        }
        let name = service.name();
        services += &format!("{name} {{ unary {{\n{unary}}} streaming {{\n{streaming}}} }}\n");
    }
    let messages = Vec::from_iter(messages).join(" ");
    format!(
        "messages!({messages});
        services! {{\n{services}}}
        /// Calls a macro with `\"comment\" name(Request) Reply;` for each rpc that does not stream.
        #[macro_export]
        macro_rules! for_each_rpc {{ ($then:ident) => {{ $then! {{\n{signatures}}} }} }}\n"
    )
}

/// The name of a variant of `grpc::Effect`.
fn effect_of(method: &MethodDescriptor) -> &'static str {
    let options = method.method_descriptor_proto().options.clone().unwrap_or_default();
    match options.idempotency_level() {
        IdempotencyLevel::NoSideEffects => "ReadOnly",
        IdempotencyLevel::Idempotent => "Idempotent",
        IdempotencyLevel::IdempotencyUnknown => "Once",
    }
}

/// The comment above an rpc, or its name if it has none.
fn comment_of(method: &MethodDescriptor) -> String {
    let file = method.parent_file();
    let locations =
        file.file_descriptor_proto().source_code_info.iter().flat_map(|it| &it.location);
    let mut own = locations.filter(|location| location.path == method.path());
    let comment = own.find_map(|location| location.leading_comments.clone());
    comment.unwrap_or_else(|| format!("Calls `{}`.", method.name()))
}

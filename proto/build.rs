//! Compiles the gRPC messages. The parser is a Rust crate, so users of the SDK need no `protoc`.
fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=protos/mds.proto");
    let files = protox::compile(["mds.proto"], ["protos"])?;
    let mut words = String::new();
    for of in files.file.iter().flat_map(|file| &file.enum_type) {
        let values: Vec<&str> = of.value.iter().map(|value| value.name()).collect();
        words += &words_of(of.name(), &values).ok_or("an enum breaks the rule in src/words.rs")?;
    }
    std::fs::write(std::env::var("OUT_DIR")? + "/words.rs", words)?;
    tonic_prost_build::configure()
        .bytes(".")
        .btree_map("labels")
        .btree_map("set")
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

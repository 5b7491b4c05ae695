//! Rules of the repository that a test can check: see `docs/STYLE.md`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

/// Folders whose paths documents name.
const FOLDERS: &[&str] = &[
    "testing",
    "console",
    "rest-api",
    "common",
    "proto",
    "network",
    "client-sdk",
    "bindings",
    "vhost-blk",
    "nbd",
    "nvme",
    "snapclone",
    "replication",
    "server",
    "host",
    "integrations",
    "cli",
    "vm-tests",
    "docs",
    "scripts",
    "packaging",
    ".ci",
];

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .parent()
        .expect("the crate lies in the workspace")
        .to_owned()
}

fn files(dir: &Path, extension: &str, out: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(dir).expect("a readable folder") {
        let path = entry.expect("a readable entry").path();
        let name = path.file_name().and_then(|n| n.to_str()).unwrap_or_default();
        if path.is_dir() {
            if !matches!(name, "target" | ".git" | "corpus" | "artifacts")
                || path.ends_with("src/target")
            {
                files(&path, extension, out);
            }
        } else if path.extension().is_some_and(|e| e == extension) {
            out.push(path);
        }
    }
}

/// Every source file: its path from the root, and its text.
fn sources() -> Vec<(String, String)> {
    let mut paths = vec![];
    files(&root(), "rs", &mut paths);
    let text = |p: &PathBuf| {
        let name = p.strip_prefix(root()).expect("below the root").to_string_lossy().into_owned();
        (name, fs::read_to_string(p).expect("UTF-8"))
    };
    let mut all: Vec<_> =
        paths.iter().map(text).filter(|(name, _)| !name.ends_with("tidy.rs")).collect();
    all.sort();
    assert!(all.len() > 50, "the walk found only {} files", all.len());
    all
}

fn report(what: &str, bad: &[String]) {
    assert!(bad.is_empty(), "{what}:\n  {}", bad.join("\n  "));
}

#[test]
fn every_file_says_what_it_is() {
    let bad: Vec<_> =
        sources().into_iter().filter(|(_, t)| !t.starts_with("//!")).map(|(n, _)| n).collect();
    report("files without module documentation", &bad);
}

/// Words of our former private vocabulary, each with the standard term that replaces it.
const RETIRED_WORDS: &[(&str, &str)] = &[
    ("standby", "secondary, passive, learner or incoming"),
    ("tenure", "holder"),
    ("upkeep", "maintenance"),
    ("patience", "timeout"),
    ("birth", "write index"),
    ("precious", "retained"),
    ("vouch", "confirm"),
    ("census", "inventory"),
    ("believe", "trust or assume"),
    ("spoil", "corrupt or invalidate"),
    ("rot", "corruption"),
    ("sick", "unhealthy"),
    ("thief", "attacker"),
    ("stranger", "outsider"),
    ("scene", "view"),
    ("drill", "test restore"),
    ("mend", "repair"),
    ("sign of life", "heartbeat"),
];

/// The words of a text or of its identifiers, in lower case, with a space before and after each.
fn words_of(text: &str) -> String {
    let mut words = String::from(" ");
    let mut previous = ' ';
    for letter in text.chars() {
        let is_boundary =
            !letter.is_ascii_alphabetic() || (letter.is_uppercase() && previous.is_lowercase());
        if is_boundary && !words.ends_with(' ') {
            words.push(' ');
        }
        if letter.is_ascii_alphabetic() {
            words.push(letter.to_ascii_lowercase());
        }
        previous = letter;
    }
    words + " "
}

#[test]
fn retired_words_stay_out() {
    assert_eq!(words_of("is_MirrorStandby2 OK"), " is mirror standby ok ");
    let mut paths = vec![];
    for extension in ["rs", "md", "proto", "py", "js", "sh", "yml", "yaml", "toml", "c", "pm"] {
        files(&root(), extension, &mut paths);
    }
    // These name the old words on purpose, or quote other programs.
    let exempt = ["CHANGELOG.md", "docs/STYLE.md", "common/tests", "findings", "console/vendor"];
    paths.retain(|path| !exempt.iter().any(|it| path.starts_with(root().join(it))));
    let mut bad = vec![];
    for path in paths {
        let words = words_of(&fs::read_to_string(&path).expect("UTF-8"));
        let all: BTreeSet<&str> = words.split(' ').collect();
        for (word, instead) in RETIRED_WORDS {
            let forms = ["", "s", "es", "d", "ed", "ing"].map(|ending| format!("{word}{ending}"));
            let is_phrase = word.contains(' ') && words.contains(word);
            if is_phrase || forms.iter().any(|form| all.contains(&**form)) {
                bad.push(format!("{}: say {instead} instead of {word}", path.display()));
            }
        }
    }
    report("see docs/STYLE.md", &bad);
}

#[test]
fn third_party_engines_are_named_in_one_place() {
    let homes = [
        ("openraft::", "server/raft/"),
        ("rocksdb::", "server/disk/"),
        ("io_uring::", "server/disk/"),
    ];
    let mut bad = vec![];
    for (name, text) in sources() {
        for (engine, home) in homes {
            if !name.starts_with(home) && text.contains(engine) {
                bad.push(format!("{name} names {engine}"));
            }
        }
    }
    report("an engine outside its home", &bad);
}

#[test]
fn unsafe_code_is_contained() {
    // A test that drives a foreign library, whose interface takes raw memory; a test that stands in
    // for two functions of the C library.
    let homes = [
        // The border to C.
        "bindings/c/src/lib.rs",
        // Confines a child between fork and exec.
        "cli/image/src/import/sandbox.rs",
        "server/disk/src/io.rs",
        "server/disk/src/cold_reads.rs",
        "network/src/net/tcp_info.rs",
        "vhost-blk/src/fd_slot.rs",
        // A handler for SIGBUS: docs/internals/guest-memory.md.
        "vhost-blk/src/memory_guard.rs",
        "vhost-blk/tests/it/independent_driver.rs",
        "testing/sim/tests/sim/cluster/entropy.rs",
    ];
    let allows = |text: &str| {
        let allowing = |l: &str| {
            l.starts_with("#![allow(unsafe_code)") || l.starts_with("#[allow(unsafe_code)")
        };
        text.lines().any(|l| allowing(l.trim_start()))
    };
    let elsewhere = |(n, t): &(String, String)| allows(t) && !homes.contains(&n.as_str());
    let bad: Vec<_> = sources().into_iter().filter(elsewhere).map(|(n, _)| n).collect();
    report("files that allow unsafe code", &bad);
}

/// Cargo unifies features, so one ordinary dependency on the hooks would ship them.
#[test]
fn only_dev_dependencies_enable_the_test_hooks() {
    let mut manifests = vec![];
    files(&root(), "toml", &mut manifests);
    let mut bad = vec![];
    for manifest in manifests.iter().filter(|path| path.ends_with("Cargo.toml")) {
        let text = fs::read_to_string(manifest).expect("UTF-8");
        let sections = text.split("\n[").filter(|s| !s.starts_with("dev-dependencies]"));
        let enables = |line: &str| line.contains("test-hooks\"") && !line.starts_with("test-hooks");
        if sections.flat_map(str::lines).any(enables) {
            bad.push(manifest.display().to_string());
        }
    }
    report("manifests that enable the test hooks", &bad);
}

/// Pairs of different top-level folders. A crate in the first depends on a crate in the second,
/// perhaps only for its tests.
fn dependencies_between_folders() -> BTreeSet<(String, String)> {
    let mut manifests = vec![];
    files(&root(), "toml", &mut manifests);
    let mut folder_of_crate = BTreeMap::new();
    let mut uses = vec![];
    for manifest in manifests.iter().filter(|path| path.ends_with("Cargo.toml")) {
        let path = manifest.strip_prefix(root()).expect("below the root").to_string_lossy();
        let Some((folder, _)) = path.split_once('/') else { continue };
        let text = fs::read_to_string(manifest).expect("UTF-8");
        let name = text.lines().find_map(|line| line.strip_prefix("name = ")).expect("a package");
        folder_of_crate.insert(name.trim_matches('"').to_owned(), folder.to_owned());
        let keys = text.lines().filter_map(|line| line.split(['.', ' ']).next());
        let ours = keys.filter(|key| key.starts_with("ogee-"));
        uses.extend(ours.map(|used| (folder.to_owned(), used.to_owned())));
    }
    let pairs = uses.into_iter().map(|(from, used)| (from, folder_of_crate[&used].clone()));
    pairs.filter(|(from, to)| from != to).collect()
}

/// Cargo forbids circles only between crates, and not even there for dev-dependencies.
#[test]
fn no_top_level_folders_depend_on_each_other_in_a_circle() {
    let mut edges = dependencies_between_folders();
    assert!(edges.len() > 20, "found only {} dependencies", edges.len());
    // In a circle, each edge has one before it and one after it. Remove all others.
    loop {
        let count = edges.len();
        let (users, used): (BTreeSet<_>, BTreeSet<_>) = edges.iter().cloned().unzip();
        edges.retain(|(from, to)| used.contains(from) && users.contains(to));
        if edges.len() == count {
            break;
        }
    }
    let bad: Vec<_> = edges.iter().map(|(from, to)| format!("{from} uses {to}")).collect();
    report("folders in a circle", &bad);
}

/// A file in a tree of tests that is no module of it is never compiled.
/// The files of the MDS's state machine, as module paths, each with the files that it imports.
fn imports_of_the_state_machine() -> BTreeMap<String, BTreeSet<String>> {
    let modules: BTreeMap<String, String> = sources()
        .into_iter()
        .filter_map(|(name, text)| {
            let file = name.strip_prefix("server/mds/machine/src/")?.strip_suffix(".rs")?;
            Some((file.trim_end_matches("/mod").replace('/', "::"), text))
        })
        .filter(|(module, _)| module != "lib" && !module.starts_with("test"))
        .collect();
    let imports = |text: &str| {
        let mut found = BTreeSet::new();
        for statement in text.split("\nuse crate::").skip(1).filter_map(|s| s.split(';').next()) {
            let (parent, names) = statement.split_once('{').unwrap_or(("", statement));
            for name in names.split([',', '}']).filter_map(|name| name.split_whitespace().next()) {
                let path = format!("{parent}{name}");
                let container = path.rsplit_once("::").map_or("", |(container, _)| container);
                let module = [&*path, container].into_iter().find(|m| modules.contains_key(*m));
                found.extend(module.map(str::to_owned));
            }
        }
        found
    };
    modules.iter().map(|(module, text)| (module.clone(), imports(text))).collect()
}

#[test]
fn no_files_of_the_state_machine_import_each_other_in_a_circle() {
    let mut left = imports_of_the_state_machine();
    assert!(left["apply"].contains("command"), "the imports were not recognised");
    // Remove the files that import nothing, or that nothing imports, until only circles remain.
    loop {
        let before = left.clone();
        left.retain(|module, imports| {
            imports.retain(|other| other != module && before.contains_key(other));
            !imports.is_empty() && before.values().any(|theirs| theirs.contains(module))
        });
        if left == before {
            break;
        }
    }
    let circles: Vec<_> = left.iter().map(|(module, to)| format!("{module}: {to:?}")).collect();
    report("move what both sides need into a file that imports neither", &circles);
}

#[test]
fn every_file_of_a_tree_of_tests_is_in_it() {
    let sources = sources();
    let is_lost = |(name, _): &&(String, String)| {
        let Some((tree, file)) = name.rsplit_once('/').filter(|(tree, _)| tree.contains("/tests/"))
        else {
            return false;
        };
        let main = sources.iter().find(|(n, _)| *n == format!("{tree}/main.rs"));
        let module = format!("mod {};", file.trim_end_matches(".rs"));
        file != "main.rs" && main.is_some_and(|(_, text)| !text.contains(&module))
    };
    report(
        "files that no tree of tests has",
        &sources.iter().filter(is_lost).map(|(n, _)| n.clone()).collect::<Vec<_>>(),
    );
}

#[test]
fn paths_named_in_documents_exist() {
    let mut documents = vec![];
    files(&root(), "md", &mut documents);
    let mut bad = vec![];
    for document in documents.into_iter().filter(|d| !d.ends_with("STYLE.md")) {
        let text = fs::read_to_string(&document).expect("UTF-8");
        for quoted in text.split('`').skip(1).step_by(2) {
            let plain = !quoted.contains(|c: char| c.is_whitespace() || "<>{}*$~:@=|".contains(c));
            let ours = quoted.contains('/')
                && FOLDERS.contains(&quoted.split('/').next().unwrap_or_default());
            if plain && ours && !root().join(quoted).exists() {
                bad.push(format!(
                    "{}: {quoted}",
                    document.strip_prefix(root()).expect("below the root").display()
                ));
            }
        }
    }
    report("documents name paths that do not exist", &bad);
}

/// A document without its blocks of code.
fn prose(document: &Path) -> String {
    fs::read_to_string(document).expect("UTF-8").split("```").step_by(2).collect()
}

/// The targets of a document's links and images, except those on the web.
fn local_links(document: &Path) -> Vec<String> {
    let text: String = prose(document).split('`').step_by(2).collect();
    let targets = text.split("](").skip(1).filter_map(|rest| rest.split(')').next());
    targets.filter(|target| !target.contains(':')).map(str::to_owned).collect()
}

/// Whether mdBook and GitHub give this anchor to one of the document's headings.
fn has_anchor(document: &Path, anchor: &str) -> bool {
    prose(document).lines().filter(|line| line.starts_with('#')).any(|heading| {
        let mut name = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        name.retain(|c| c.is_alphanumeric() || "-_".contains(c));
        name == anchor
    })
}

/// A link to a folder counts as broken, because the book cannot show one.
#[test]
fn links_in_documents_lead_to_files_and_headings() {
    let mut documents = vec![];
    files(&root(), "md", &mut documents);
    let mut count = 0;
    let mut bad = vec![];
    for document in documents {
        for link in local_links(&document) {
            count += 1;
            let (path, anchor) = link.split_once('#').unwrap_or((&link, ""));
            let file =
                if path.is_empty() { document.clone() } else { document.with_file_name(path) };
            let is_good = file.is_file() && (anchor.is_empty() || has_anchor(&file, anchor));
            if !is_good {
                bad.push(format!("{}: {link}", document.display()));
            }
        }
    }
    assert!(count > 100, "found only {count} links");
    report("broken links", &bad);
}

#[test]
fn the_table_of_contents_lists_every_page_of_the_guide() {
    let guide = root().join("docs/guide");
    let summary = guide.join("SUMMARY.md");
    let listed = local_links(&summary);
    let mut pages = vec![];
    files(&guide, "md", &mut pages);
    pages.retain(|page| *page != summary && !listed.iter().any(|link| guide.join(link) == *page));
    assert!(pages.is_empty(), "SUMMARY.md lacks {pages:?}");
}

/// A row names a file and a test function in it, or says why there can be no test.
#[test]
fn every_kind_of_problem_has_a_test_of_its_remedy() {
    let read = |path: &str| fs::read_to_string(root().join(path));
    let guide = read("docs/guide/problems.md").expect("the guide");
    let mut kinds: BTreeSet<_> = guide.lines().filter_map(|l| l.strip_prefix("### ")).collect();
    assert!(kinds.len() > 50, "found only {} kinds", kinds.len());
    let table = read("docs/internals/remedy-tests.md").expect("the table");
    let mut bad = vec![];
    for row in table.lines().filter(|line| line.starts_with("| `")) {
        let cells: Vec<_> = row.split('|').map(|cell| cell.trim().trim_matches('`')).collect();
        let ["", kind, file, test, remarks, ""] = cells[..] else {
            bad.push(format!("not four columns: {row}"));
            continue;
        };
        if !kinds.remove(kind) {
            bad.push(format!("{kind} is not a kind, or has two rows"));
        }
        let definitions = [format!("def {test}("), format!("fn {test}(")];
        let exists = read(file).is_ok_and(|text| definitions.iter().any(|d| text.contains(d)));
        let has_reason = test.is_empty() && remarks.starts_with("Cannot be automated, because ");
        if !exists && !has_reason {
            bad.push(format!("{kind}: {file:?} has no test {test:?}"));
        }
    }
    bad.extend(kinds.iter().map(|kind| format!("{kind} has no row")));
    report("mistakes in docs/internals/remedy-tests.md", &bad);
}

/// The system tests run the examples, so the programs in the guide and the README work.
#[test]
fn the_documents_show_the_examples_of_the_sdk() {
    let read = |path: &str| fs::read_to_string(root().join(path)).expect(path);
    for example in [
        "client-sdk/examples/first.rs",
        "bindings/c/examples/first.c",
        "bindings/python/examples/first.py",
    ] {
        let text = read(example);
        let (_title, code) = text.split_once('\n').expect("a title");
        assert!(read("docs/guide/sdk.md").contains(code.trim()), "{example}");
        if example.starts_with("bindings/python/") {
            assert!(read("README.md").contains(code.trim()), "the README differs from {example}");
        }
    }
}

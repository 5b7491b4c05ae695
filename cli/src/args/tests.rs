//! Every command parses with its documented arguments, and wrong ones are refused in one sentence.

use super::*;
use crate::error::ErrorKind;
use clap::CommandFactory;

fn refusal(line: &str) -> String {
    let error = parse(line.split(' ')).map(|_| ()).expect_err(line);
    assert_eq!(error.kind(), ErrorKind::Usage, "{line}");
    let text = error.render(false);
    assert!(!text.contains('\n') && text.starts_with("ogee: "), "{text:?}");
    text
}

#[test]
fn the_definition_is_consistent() {
    Cli::command().debug_assert();
}

/// As the documents have them.
const DOCUMENTED: &[&str] = &[
    "ogee dev up --dir /tmp/x --chunkservers 3 --mds-nodes 1 --json",
    "ogee dev status",
    "ogee dev up --nvme-gateways 2",
    "ogee setup --nvme-gateway 127.0.0.1 --start",
    "ogee setup --no-nvme-gateway",
    "ogee nvme create db --nqn nqn.a --nqn nqn.b --shared --chap --gateway node1",
    "ogee nvme set db --shared",
    "ogee nvme set db --shared no --gateway node1",
    "ogee setup 10.0.0.1 --one-host --start",
    "ogee setup 10.0.0.1 --disk /srv/disk1 --disk /srv/disk2 --zone rack-1 --json",
    "ogee setup 10.0.0.3 --join 10.0.0.1,10.0.0.2",
    "ogee setup 10.0.0.1 --disk /dev/sdb --wipe --start",
    "ogee disk add /dev/sdc --pool slow --zone rack1 --wipe",
    "ogee disk replace 3 /dev/sdc --allow-unencrypted",
    "ogee disk rm 3",
    "ogee dev down --dir /tmp/x",
    "ogee dev destroy --yes",
    "ogee status --mds a:1,b:2",
    "ogee --mds a:1 --json status",
    "ogee disk ls",
    "ogee admin copysets --json",
    "ogee pool ls",
    "ogee pool create default --replicas 3 --copysets 24",
    "ogee pool ls",
    "ogee image import a.qcow2 golden --size 64G --format qcow2",
    "ogee image export golden@v1 out.raw",
    "ogee image export golden out.qcow2 --format qcow2 --force",
    "ogee image export vm1@s - --json",
    "ogee image export vm1@s /dev/sdb --force",
    "ogee image export vm1@s2 - --since s1",
    "ogee image export vm1@s1 vm1.diff --format rbd-diff",
    "ogee image export vm1 vm1.vmdk --format vmdk --compress",
    "ogee image import-diff vm1 -",
    "ogee image import-diff a/b b.diff --rollback --json",
    "ogee volume verify --sha256 golden@v1 --json",
    "ogee volume verify --sha256 golden@v1 --tree",
    "ogee volume create a/b --size 10G",
    "ogee volume ls",
    "ogee volume ls a -r",
    "ogee volume ls /",
    "ogee volume show a/b",
    "ogee volume rm a/b",
    "ogee volume resize a/b --size 1.5T",
    "ogee volume rename a/b c",
    "ogee snapshot create a/b@s",
    "ogee snapshot create a/b@s c@s",
    "ogee snapshot ls a/b",
    "ogee snapshot rm a/b@s",
    "ogee snapshot rm a/b@s --now",
    "ogee volume rm a/b --force --now",
    "ogee trash ls",
    "ogee trash restore a/b --as c --id 3",
    "ogee trash restore a/b@s --as t",
    "ogee trash rm a/b@s",
    "ogee trash empty --json",
    "ogee volume clone a/b@s c",
    "ogee volume clone a/b c",
    "ogee snapshot rollback a/b@s --steal",
    "ogee daemon vhost-blk a/b --socket /tmp/s --queues 2 --read-only",
    "ogee daemon vhost-blk a/b --socket /tmp/s --steal",
    "ogee daemon vhost-blk a/b --socket /tmp/s --upgrade --queues 4",
    "ogee daemon vhost-blk a/b --socket /tmp/s --socket-mode 660 --socket-group root",
    "ogee volume libvirt-xml vm1",
    "ogee volume libvirt-xml a/b@s --socket /tmp/s --queues 2 --boot-order 2 --target vdb --disk-only",
    "ogee volume libvirt-xml vm1 --domain --name web --memory 4G --vcpus 4 --virt-type qemu",
    "ogee daemon vhost-blk vm1 --socket /tmp/s --queues 4",
    "ogee daemon host --control /tmp/c",
    "ogee daemon host --control /tmp/c --control-group root --state /tmp/x --socket-mode 660 --socket-group root --io-timeout 9",
    "ogee volume attach a/b --control /tmp/c --socket /tmp/s --queues 2 --serial X --socket-mode 600",
    "ogee volume attach a@s --control /tmp/c --read-only --json",
    "ogee volume attach a --control /tmp/c --steal",
    "ogee volume detach --local a/b --control /tmp/c --force",
    "ogee volume detach --socket /tmp/s --control /tmp/c",
    "ogee volume attached --control /tmp/c --json",
    "ogee volume attached --stats",
    "ogee volume attach a --vm vm1 --target vdc",
    "ogee daemon vhost-blk --socket /tmp/s serve",
    "ogee daemon vhost-blk --socket /tmp/s --queues 2 ls",
    "ogee daemon vhost-blk help --socket /tmp/s",
    "ogee volume bench --vhost-socket /tmp/s --queues 4 --numjobs 4 --rw randread --iodepth 128",
    "ogee backup init --repo main --background",
    "ogee backup create db/data db/log --repo main --background",
    "ogee policy create db --folder db --together --cron @hourly --repo main --keep hourly=24",
    "ogee backup test vm1 --repo main --repo-config f --boot --expect x --boot-timeout 9 --memory 512 --qemu q --firmware f --accel tcg --report r",
    "ogee daemon mds --config f",
    "ogee admin mds ls --json",
    "ogee admin mds rm 3",
    "ogee daemon chunkserver --config f",
    "ogee admin check-disk --config f --data --rebuild-bitmap --rescue --json",
];

#[test]
fn documented_commands_parse() {
    for line in DOCUMENTED {
        assert!(matches!(parse(line.split(' ')), Ok(Parsed::Run(_))), "{line}");
    }
}

#[test]
fn wrong_arguments_are_named() {
    for (line, word) in [
        ("ogee", "command"),
        ("ogee volume", "command"),
        ("ogee nonsense", "nonsense"),
        ("ogee volume create a", "--size"),
        ("ogee volume create a@b --size 1G", "not volume@snapshot"),
        ("ogee volume create a b --size 1G", "'b'"),
        ("ogee volume create a --size 1Q", "1Q"),
        ("ogee volume create a --size 0", "512 B and 64 TiB"),
        ("ogee snapshot create a", "volume@snapshot"),
        ("ogee snapshot create a@s b", "volume@snapshot"),
        ("ogee snapshot create", "VOLUME@SNAPSHOT"),
        ("ogee snapshot rollback a", "volume@snapshot"),
        ("ogee volume show ..", "are not names"),
        ("ogee access join TOKEN --tls-dir d", "--out DIR"),
        ("ogee --mds a:1 setup 10.0.0.1", "omit --mds"),
        ("ogee dev destroy --dir d --mds a:1", "omit --mds"),
        ("ogee daemon mds --config f --tls-dir d", "omit --tls-dir"),
        ("ogee daemon snapclone --config f --tls-dir d --repo-config f", "omit --repo-config"),
        ("ogee dev up --mds-nodes 2", "1, 3 or 5"),
        ("ogee dev up --chunkservers 0", "0"),
        ("ogee volume create a --size 10", "10G"),
        ("ogee volume resize a +10", "10G"),
        ("ogee volume clone a b --size 20480", "20480M"),
        ("ogee tenant set a --size 500", "500G"),
        ("ogee cluster rebalance --bandwidth 50", "50M"),
        ("ogee backup create a --repo r --bandwidth 100Mbit", "not bits"),
        ("ogee image import a b --format docx", "docx"),
        ("ogee daemon vhost-blk a", "--socket"),
        ("ogee daemon vhost-blk --socket s", "VOLUME"),
        ("ogee daemon vhost-blk", "--socket"),
        ("ogee daemon host", "--control"),
        ("ogee volume attach --control c", "VOLUME"),
        ("ogee volume attach a --control c --steal --read-only", "--read-only"),
        ("ogee volume detach --local --control c", "VOLUME"),
        ("ogee volume detach --local a --socket s --control c", "--socket"),
        ("ogee volume attach a --target vdb", "--vm"),
        ("ogee volume attach a --vm b --steal", "--steal"),
        ("ogee volume bench a --vhost-socket s", "--vhost-socket"),
        ("ogee volume bench --vhost-socket s --queues 65", "65"),
        ("ogee daemon vhost-blk a --socket s --steal --read-only", "--read-only"),
        ("ogee daemon vhost-blk a --socket s --socket-mode 888", "octal"),
        ("ogee daemon vhost-blk a --socket s --socket-group no-such-group", "no-such-group"),
        ("ogee volume libvirt-xml", "VOLUME"),
        ("ogee volume libvirt-xml a --queues 65", "65"),
        ("ogee volume libvirt-xml a --boot-order 0", "0"),
        ("ogee volume libvirt-xml a --memory 1M", "32 MiB"),
        ("ogee volume libvirt-xml a --vcpus 4", "--domain"),
        ("ogee volume libvirt-xml a --domain --disk-only", "--disk-only"),
        ("ogee daemon mds", "--config"),
        ("ogee daemon chunkserver", "--config"),
        ("ogee admin check-disk", "--config"),
    ] {
        let text = refusal(line);
        assert!(text.contains(word), "{line}: {text}");
    }
}

#[test]
fn every_command_has_an_example_or_subcommands_and_exit_codes_are_documented() {
    let Ok(Parsed::Show(help)) = parse(["ogee", "--help"]) else { panic!("help is shown") };
    for kind in ErrorKind::ALL {
        assert!(
            help.contains(&format!("\n  {}  ", kind.exit_code())),
            "{kind:?} is missing in:\n{help}"
        );
    }
    let command = Cli::command();
    for sub in command.get_subcommands() {
        assert!(sub.get_about().is_some(), "{} says what it does", sub.get_name());
        let has_example = sub.get_after_help().is_some_and(|h| h.to_string().contains("Example"));
        assert!(has_example || sub.has_subcommands(), "{} has no example", sub.get_name());
    }
    assert!(command.get_subcommands().count() <= 26, "the first screen must stay short");
}

/// Every command with its path, such as `ogee volume ls`.
fn all_commands(command: &clap::Command, path: &str) -> Vec<(String, clap::Command)> {
    let below =
        |inner: &clap::Command| all_commands(inner, &format!("{path} {}", inner.get_name()));
    let own = (path.to_owned(), command.clone());
    [own].into_iter().chain(command.get_subcommands().flat_map(below)).collect()
}

/// An option that is a flag here and takes a value there, or takes two kinds of value, has two
/// meanings.
#[test]
fn an_option_takes_the_same_kind_of_value_everywhere() {
    let mut top = Cli::command();
    top.build();
    let mut uses = std::collections::BTreeMap::<_, std::collections::BTreeMap<_, _>>::new();
    for (path, command) in all_commands(&top, "ogee") {
        for option in command.get_arguments().filter(|option| !option.is_hide_set()) {
            let needs_value = option.get_num_args().is_some_and(|range| range.min_values() > 0);
            let value = option.get_value_names().filter(|_| needs_value).map(|it| it.join(" "));
            if let Some(long) = option.get_long() {
                uses.entry(long.to_owned()).or_default().insert(value, path.clone());
            }
        }
    }
    uses.retain(|_, kinds| kinds.len() > 1);
    assert!(uses.is_empty(), "{uses:#?}");
}

/// Finds each `ogee WORD WORD --option` in the sources, the messages and the documents.
#[test]
fn advice_and_documents_name_only_commands_and_options_that_exist() {
    let root = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let mut top = guesses::with_synonyms(Cli::command());
    top.build();
    let (mut count, mut wrong) = (0, vec![]);
    let mut paths = vec![root.clone()];
    while let Some(path) = paths.pop() {
        let name = path.strip_prefix(&root).expect("below the root").to_string_lossy().into_owned();
        if [".git", "target", "CHANGELOG.md", "cli/src/args", "docs/bench"].contains(&&*name) {
            continue;
        }
        paths.extend(std::fs::read_dir(&path).into_iter().flatten().flatten().map(|it| it.path()));
        let Ok(text) = std::fs::read_to_string(&path) else { continue };
        let text = text.split("\\\n").map(str::trim_start).collect::<String>();
        for start in ["`ogee ", ": ogee ", "$ ogee ", "  ogee ", "\nogee ", "/bin/ogee "] {
            for rest in text.split(start).skip(1) {
                let end = rest.find(['`', '"', '\n', '\\', ';', ',', '|', '&', ')', '#']);
                let line = &rest[..end.unwrap_or(rest.len())];
                count += 1;
                wrong.extend(mistake(&top, line).map(|word| format!("{name}: {word} in {line}")));
            }
        }
    }
    // These are labels from which keys are derived.
    wrong.retain(|it| !it.ends_with("subkey for") && !it.ends_with("wrapping key"));
    assert!(count > 1000 && wrong.is_empty(), "of {count}: {wrong:#?}");
}

/// The first word of a command line that should be a command or an option, and is not.
fn mistake<'a>(top: &clap::Command, line: &'a str) -> Option<&'a str> {
    let mut command = top;
    let mut words = line.split_whitespace().map(|word| word.trim_end_matches(['.', ':']));
    while let Some(word) = words.next().filter(|word| !["--", "ogee"].contains(word)) {
        let is_word = word.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'-');
        if let Some(long) = word.strip_prefix("--").filter(|_| is_word) {
            match command.get_arguments().find(|option| option.get_long() == Some(long)) {
                Some(option) if option.is_global_set() && long != "json" => drop(words.next()),
                // `vm create` passes other options on to virt-install.
                None if !line.starts_with("vm create") => return Some(word),
                _ => {}
            }
        } else if command.has_subcommands() {
            match command.find_subcommand(word) {
                Some(inner) => command = inner,
                None => return is_word.then_some(word),
            }
        }
    }
    None
}

/// Who takes a volume from another client checks everything first.
/// `testing/process/tests/process/taking.rs` has a table of these commands and of the reasons to
/// refuse them: a new one belongs there too.
#[test]
fn the_commands_that_take_volumes_are_known() {
    let mut found = vec![];
    for (path, command) in all_commands(&Cli::command(), "ogee") {
        let options = command.get_arguments().filter_map(|argument| argument.get_long());
        let taking =
            options.filter(|long| ["steal", "force", "replace", "incoming"].contains(long));
        found.extend(taking.map(|long| format!("{path} --{long}")));
    }
    let taking = [
        "ogee backup restore --replace",
        "ogee daemon nbd --incoming",
        "ogee daemon nbd --steal",
        "ogee daemon vhost-blk --incoming",
        "ogee daemon vhost-blk --steal",
        "ogee mirror demote --force",
        "ogee mirror end-rehearsal --force",
        "ogee nvme rm --force",
        "ogee snapshot rollback --steal",
        // It refuses a VM that runs; see `testing/libvirt/test_whole_vm.py`.
        "ogee vm restore --replace",
        "ogee volume attach --incoming",
        "ogee volume attach --steal",
        "ogee volume detach --force",
        "ogee volume map --incoming",
        "ogee volume map --steal",
        "ogee volume rm --force",
    ];
    // They are about files, backups and devices of this host.
    let others = [
        "ogee backup export --force",
        "ogee backup rm --force",
        "ogee cluster support-bundle --force",
        "ogee image export --force",
        "ogee key create --force",
        "ogee key rotate --force",
        "ogee mirror promote --force",
        "ogee mirror resync --force",
        "ogee mirror stop --force",
        "ogee volume unmap --force",
    ];
    let mut expected: Vec<&str> = taking.into_iter().chain(others).collect();
    expected.sort_unstable();
    found.sort();
    assert_eq!(found, expected);
}

/// The calls of `ogee` in a line for a shell.
fn calls_in(line: &str) -> impl Iterator<Item = Vec<&str>> {
    let code = line.split('#').next().unwrap_or_default();
    code.split(['|', '&', ';', '>', '<']).filter_map(|command| {
        let is_prefix = |word: &&str| *word == "until" || word.ends_with('$');
        let words: Vec<_> = command.split_whitespace().skip_while(is_prefix).collect();
        (words.first() == Some(&"ogee")).then_some(words)
    })
}

#[test]
fn every_command_that_the_guide_prints_is_understood() {
    let guide = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/guide");
    let mut count = 0;
    let mut wrong = vec![];
    let files = std::fs::read_dir(guide).expect("the guide").map(|f| f.expect("a file").path());
    for page in files
        .filter(|file| file.extension() == Some("md".as_ref()) && !file.ends_with("commands.md"))
    {
        let text = std::fs::read_to_string(page).expect("text");
        let text = text.replace("\\\n", "");
        for call in text.split("```").skip(1).step_by(2).flat_map(str::lines).flat_map(calls_in) {
            count += 1;
            let with_repo = [&call[..], &["--repo", "file:///r"]].concat();
            if !(text.contains("OGEE_REPO=") && parse(with_repo).is_ok()) {
                wrong.extend(parse(&call).err().map(|e| format!("{}: {e}", call.join(" "))));
            }
        }
    }
    assert!(count > 100 && wrong.is_empty(), "of {count}: {wrong:#?}");
}

/// clap panics when such an option is given.
#[test]
fn no_option_has_the_name_of_a_global_one_and_another_type() {
    let top = Cli::command();
    let mut commands: Vec<_> = top.get_subcommands().collect();
    while let Some(command) = commands.pop() {
        commands.extend(command.get_subcommands());
        for own in command.get_arguments() {
            let clashes = |global: &clap::Arg| {
                global.get_id() == own.get_id()
                    && global.get_value_parser().type_id() != own.get_value_parser().type_id()
            };
            assert!(!top.get_arguments().any(clashes), "{} {}", command.get_name(), own.get_id());
        }
    }
}

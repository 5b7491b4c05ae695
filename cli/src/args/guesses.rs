//! Handles unknown commands: a synonym of a real command is accepted, and anything else gets a hint
//! that names the right command.
//!
//! Invariant: a hint suggests a destructive command only if the user has typed its verb.

use clap::Command;
use std::ffi::OsString;

/// The verbs that rbd, Incus, Docker and others use for our commands. A synonym is ignored where a
/// sibling command has that name.
const SYNONYMS: &[(&str, &[&str])] = &[
    ("ls", &["list"]),
    ("show", &["info", "inspect", "get"]),
    ("create", &["add", "new"]),
    ("add", &["create"]),
    ("set", &["update", "edit"]),
    ("rm", &["delete", "remove"]),
    ("clone", &["copy", "cp"]),
    ("rename", &["mv"]),
    ("resize", &["grow", "extend"]),
    ("rollback", &["revert", "restore"]),
    ("restore", &["recover", "undelete"]),
    ("up", &["start"]),
    ("down", &["stop"]),
    ("verify", &["check"]),
    ("volume", &["vol", "volumes"]),
    ("snapshot", &["snap", "snapshots"]),
    ("image", &["images"]),
    ("repo", &["repository"]),
];

/// Other places where users look for a command, each with the real command that it runs.
const SHORTCUTS: &[(&str, &str)] = &[
    ("cluster status", "status"),
    ("cluster events", "events"),
    ("image clone", "volume clone"),
    ("image show", "volume show"),
    ("image rm", "volume rm"),
    ("snapshot clone", "volume clone"),
    ("snapshot export", "image export"),
    ("volume export", "image export"),
    ("volume import", "image import"),
    ("volume snapshot", "snapshot"),
    ("volume rollback", "snapshot rollback"),
];

/// Words that users know from other tools, each with the command to suggest.
const HINTS: &[(&str, &str)] = &[
    ("health", "status"),
    ("df", "pool ls"),
    ("du", "volume ls --sort used"),
    ("osd", "disk ls"),
    ("node", "host ls"),
    ("member", "host ls"),
    ("launch", "vm create"),
    ("schedule", "policy create"),
    ("quota", "tenant set"),
    ("project", "tenant create"),
    ("user", "access invite"),
    ("checksum", "volume verify --sha256"),
    ("mount", "volume map"),
    ("nbd", "volume map"),
    ("enable", "policy create --help"),
    ("logs", "events"),
];

/// Verbs that delete data, or take a disk from its guest.
const DESTRUCTIVE: &[&str] = &[
    "rm",
    "empty",
    "destroy",
    "down",
    "detach",
    "unmap",
    "unassign",
    "disallow",
    "rollback",
    "prune",
    "gc",
    "rewind",
    "revoke",
    "cancel",
    "drain",
    "declare-lost",
    "recover",
    "demote",
    "promote",
    "resync",
    "stop",
    "end-rehearsal",
];

/// Options that disable a safety check. clap must not suggest them for a misspelt option.
pub(super) const DANGEROUS_OPTIONS: &[&str] =
    &["--force", "--now", "--yes", "--steal", "--wipe", "--replace", "--all"];

pub(super) fn with_synonyms(command: Command) -> Command {
    let names = Vec::from_iter(command.get_subcommands().map(|it| it.get_name().to_owned()));
    command.mut_subcommands(|sub| {
        let known = SYNONYMS.iter().find(|(name, _)| *name == sub.get_name());
        let synonyms = known.into_iter().flat_map(|(_, synonyms)| synonyms.iter().copied());
        with_synonyms(sub.aliases(synonyms.filter(|word| !names.iter().any(|name| name == word))))
    })
}

/// A word on the command line that is not a valid command at its position.
pub(super) struct Unknown<'a> {
    /// The names of the commands before it.
    path: Vec<&'a str>,
    parent: &'a Command,
    word: String,
    /// Where the path and the word are among the arguments.
    positions: Vec<usize>,
}

impl<'a> Unknown<'a> {
    pub(super) fn find(top: &'a Command, arguments: &[OsString]) -> Option<Self> {
        let (mut parent, mut path, mut positions) = (top, vec![], vec![]);
        let mut words = arguments.iter().map(|word| word.to_string_lossy()).enumerate().skip(1);
        while let Some((position, word)) = words.next().filter(|_| parent.has_subcommands()) {
            if let Some(long) = word.strip_prefix('-') {
                let is_it = |option: &&clap::Arg| option.get_long() == long.strip_prefix('-');
                if top.get_arguments().find(is_it).is_some_and(|it| it.get_action().takes_values())
                {
                    words.next();
                }
                continue;
            }
            positions.push(position);
            let Some(command) = parent.find_subcommand(&*word) else {
                return (word != "help").then(|| Self {
                    path,
                    parent,
                    word: word.into(),
                    positions,
                });
            };
            path.push(command.get_name());
            parent = command;
        }
        None
    }

    /// The verb as Ogee spells it.
    fn verb(&self) -> &str {
        let is_synonym = |(name, synonyms): &&(&str, &[&str])| {
            !["add", "rollback", "restore", "up", "down"].contains(name)
                && synonyms.contains(&&*self.word)
        };
        SYNONYMS.iter().find(is_synonym).map_or(&self.word, |(name, _)| name)
    }

    /// The arguments for the real command, if these are a shortcut for one.
    pub(super) fn expand(&self, arguments: &[OsString]) -> Option<Vec<OsString>> {
        let typed = format!("{} {}", self.path.join(" "), self.verb());
        let (_, real) = SHORTCUTS.iter().find(|(shortcut, _)| *shortcut == typed)?;
        let rest = arguments.iter().enumerate().filter(|(at, _)| !self.positions.contains(at));
        let mut expanded = Vec::from_iter(rest.map(|(_, word)| word.clone()));
        let start = self.positions[0];
        expanded.splice(start..start, real.split(' ').map(OsString::from));
        Some(expanded)
    }

    /// Says what is wrong, and what to run instead.
    pub(super) fn message(&self, top: &Command) -> String {
        let place = String::from_iter(self.path.iter().map(|name| format!(" {name}")));
        let wrong = format!("there is no command `ogee{place} {}`", self.word.escape_debug());
        let hints = self.hints(top);
        if !hints.is_empty() {
            let hints = Vec::from_iter(hints.iter().take(3).map(|hint| format!("ogee {hint}")));
            return format!("{wrong}; try: {}", hints.join(", or: "));
        }
        format!("{wrong}; see: ogee{place} --help")
    }

    fn hints(&self, top: &Command) -> Vec<String> {
        let singular = self.word.strip_suffix('s').unwrap_or(&self.word);
        let is_meant = |(word, _): &&(&str, &str)| *word == self.word || *word == singular;
        if let Some((_, hint)) = HINTS.iter().find(is_meant) {
            return vec![(*hint).to_owned()];
        }
        // Do not suggest a common verb under another noun. Most nouns have those verbs, so the
        // suggestion would not be what the user meant.
        let is_usual = ["create", "add", "ls", "show", "set", "rm"].contains(&self.verb());
        let is_risky = DESTRUCTIVE.contains(&self.verb());
        if self.path.is_empty() || !(is_usual || is_risky) {
            let mut found = vec![];
            named(top, "", [self.verb(), singular], &mut found);
            found.sort_by_key(|path| (!path.starts_with("volume"), path.matches(' ').count()));
            // `ogee rm x` most likely means a volume, so do not also propose disks and pools.
            found.truncate(if is_risky { 1 } else { usize::MAX });
            if !found.is_empty() {
                return found;
            }
        }
        let siblings = self.parent.get_subcommands().filter(|it| !it.is_hide_set());
        let similarity = |name: &&str| strsim::jaro(name, &self.word);
        let closest =
            siblings.map(Command::get_name).max_by(|a, b| similarity(a).total_cmp(&similarity(b)));
        // Suggest nothing if the closest match is destructive. The next closest could mislead: for
        // a misspelt `detach`, it would be `attach`.
        let meant = closest.filter(|name| similarity(name) > 0.8 && !DESTRUCTIVE.contains(name));
        Vec::from_iter(meant.map(|name| [&self.path[..], &[name]].concat().join(" ")))
    }
}

/// Collects the paths of the commands that have one of these names.
fn named(parent: &Command, path: &str, names: [&str; 2], found: &mut Vec<String>) {
    for command in parent.get_subcommands().filter(|it| !it.is_hide_set()) {
        let path = format!("{path}{}", command.get_name());
        let is_exact = command.get_name() == names[0];
        if is_exact || (command.get_name() == names[1] && !DESTRUCTIVE.contains(&names[1])) {
            found.push(path.clone());
        }
        named(command, &format!("{path} "), names, found);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::{Parsed, parse};

    fn hint(line: &str) -> String {
        parse(line.split(' ')).map(|_| ()).expect_err(line).render(false)
    }

    #[test]
    fn guesses_from_other_tools_run() {
        for line in [
            "ogee volume list",
            "ogee vol create a -s 1G",
            "ogee volume create a 8M",
            "ogee volume info a",
            "ogee dev stop",
            "ogee trash recover a",
            "ogee volume delete a",
            "ogee volume copy a b",
            "ogee volume snapshot create a@s",
            "ogee snap revert a@s",
            "ogee --mds a:1 volume export a a.raw",
            "ogee image --json delete golden",
            "ogee cluster status --exit-code",
            "ogee tenant add acme",
            "ogee repo create main file:///b",
            "ogee backup restore a b --repo main",
            "ogee volume attach a --vm web",
            "ogee host list",
        ] {
            assert!(matches!(parse(line.split(' ')), Ok(Parsed::Run(_))), "{line}");
        }
    }

    #[test]
    fn a_wrong_guess_gets_the_right_command() {
        for (line, right) in [
            ("ogee clone a b", "try: ogee volume clone"),
            ("ogee list", "try: ogee volume ls"),
            ("ogee volume restore a", "ogee backup restore"),
            ("ogee cluster scrub", "try: ogee disk scrub"),
            ("ogee osd tree", "try: ogee disk ls"),
            ("ogee pools", "try: ogee pool"),
            ("ogee volume craete a", "try: ogee volume create"),
            ("ogee vm frobnicate", "see: ogee vm --help"),
        ] {
            assert!(hint(line).contains(right), "{line}: {}", hint(line));
        }
    }

    #[test]
    fn no_hint_is_destructive() {
        for line in [
            "ogee volume dettach a",
            "ogee backup prun",
            "ogee trash emptied",
            "ogee task rm 1",
            "ogee vm stop a",
        ] {
            assert!(hint(line).contains("--help") && !hint(line).contains("try"), "{}", hint(line));
        }
        assert!(hint("ogee rm a").ends_with("try: ogee volume rm"), "{}", hint("ogee rm a"));
        assert!(!hint("ogee volume rm a --forc").contains("--force"));
        assert!(hint("ogee volume create a --siz 1G").contains("'--size'"));
    }

    #[test]
    fn the_tables_name_commands_that_exist() {
        for (_, real) in SHORTCUTS.iter().chain(HINTS) {
            let line = format!("ogee {real} --help");
            assert!(matches!(parse(line.split(' ')), Ok(Parsed::Show(_))), "{line}");
        }
        let top = <crate::args::Cli as clap::CommandFactory>::command();
        for verb in DESTRUCTIVE {
            let mut found = vec![];
            named(&top, "", [verb; 2], &mut found);
            assert!(!found.is_empty(), "{verb}");
        }
    }
}

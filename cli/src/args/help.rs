//! The list of commands in `ogee --help`, in groups. clap has only one heading for all of them.

const GROUPS: &[(&str, &[&str])] = &[
    ("Get started", &["dev", "setup"]),
    ("Monitor", &["status", "top", "events"]),
    ("Use storage", &["vm", "volume", "snapshot", "image", "trash", "nvme"]),
    ("Protect data", &["backup", "repo", "policy", "mirror", "peer", "task"]),
    ("Run the cluster", &["cluster", "host", "disk", "pool"]),
    ("Control access", &["tenant", "access", "key"]),
    ("Advanced", &["daemon", "admin"]),
];

pub(super) fn with_groups(top: clap::Command) -> clap::Command {
    let width = top.get_subcommands().map(|command| command.get_name().len()).max().unwrap_or(0);
    let mut text = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    for (title, names) in GROUPS {
        text += &format!("\n{title}:\n");
        for command in names.iter().filter_map(|name| top.find_subcommand(name)) {
            let about = command.get_about().map(ToString::to_string).unwrap_or_default();
            text += &format!("  {:width$}  {about}\n", command.get_name());
        }
    }
    top.help_template(text + "\nOptions:\n{options}{after-help}")
}

#[cfg(test)]
mod tests {
    use crate::args::{Cli, Parsed, parse};
    use clap::CommandFactory;

    #[test]
    fn every_command_is_in_one_group_on_a_short_line() {
        let Ok(Parsed::Show(help)) = parse(["ogee", "--help"]) else { panic!("help is shown") };
        for command in Cli::command().get_subcommands().filter(|command| !command.is_hide_set()) {
            let start = format!("  {}  ", command.get_name());
            let lines: Vec<_> = help.lines().filter(|line| line.starts_with(&start)).collect();
            assert!(matches!(lines[..], [line] if line.len() <= 100), "{start}: {lines:?}");
        }
    }
}

//! `ogee admin manual DIR`: generates man pages and shell completion from the clap definition.
//!
//! This hidden command is for packaging. Each command gets a page like `man1/ogee-volume-create.1`.

use crate::args::Cli;
use crate::{Context, Result};
use clap::{Args, CommandFactory};
use clap_complete::Shell;
use clap_mangen::Man;
use ogee_cli_support::fail::OrError;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

#[derive(Debug, Clone, Args)]
pub(crate) struct ManualArgs {
    /// The output folder
    #[arg(value_name = "DIR")]
    folder: PathBuf,
}

pub(crate) fn run(context: &Context, args: &ManualArgs) -> Result<()> {
    let dir = &args.folder;
    let pages = write_all(dir).or_failure(format!("write to {}", dir.display()))?;
    context.out.result(&serde_json::json!({"pages": pages}), |_| format!("wrote {pages} man pages"))
}

fn write_all(dir: &Path) -> io::Result<usize> {
    let man = dir.join("man1");
    std::fs::create_dir_all(&man)?;
    for shell in [Shell::Bash, Shell::Zsh, Shell::Fish] {
        clap_complete::generate_to(shell, &mut Cli::command(), "ogee", dir)?;
    }
    let mut command = Cli::command().disable_help_subcommand(true);
    command.build();
    write_pages(&command, &man)
}

/// Writes the pages of a command and its subcommands, and returns their number.
fn write_pages(command: &clap::Command, dir: &Path) -> io::Result<usize> {
    let name = command.get_display_name().unwrap_or_else(|| command.get_name());
    std::fs::write(dir.join(format!("{name}.1")), page(command)?)?;
    let mut pages = 1;
    for below in command.get_subcommands().filter(|below| !below.is_hide_set()) {
        pages += write_pages(below, dir)?;
    }
    Ok(pages)
}

fn page(command: &clap::Command) -> io::Result<Vec<u8>> {
    let version = command.get_version().unwrap_or_default();
    let man = Man::new(command.clone()).source(format!("Ogee {version}")).manual("Ogee");
    let mut page = vec![];
    man.render_title(&mut page)?;
    man.render_name_section(&mut page)?;
    man.render_synopsis_section(&mut page)?;
    man.render_description_section(&mut page)?;
    man.render_options_section(&mut page)?;
    if command.get_subcommands().any(|below| !below.is_hide_set()) {
        man.render_subcommands_section(&mut page)?;
    }
    if let Some(text) = command.get_after_help() {
        write_notes(&text.to_string(), &mut page)?;
    }
    Ok(page)
}

/// Writes the trailing text of `--help` verbatim, because it is mostly example commands.
fn write_notes(text: &str, page: &mut Vec<u8>) -> io::Result<()> {
    let (title, text) = match text.split_once('\n') {
        Some(("Example:" | "Examples:", examples)) => ("EXAMPLES", examples),
        _ => ("NOTES", text),
    };
    writeln!(page, ".SH {title}\n.nf")?;
    for line in text.lines() {
        writeln!(page, "{}", escaped(line))?;
    }
    writeln!(page, ".fi")
}

/// Escapes a line for roff(7).
fn escaped(line: &str) -> String {
    let mut text = line.replace('\\', "\\e").replace('-', "\\-");
    for (character, name) in [('\'', "aq"), ('`', "ga"), ('~', "ti"), ('^', "ha")] {
        text = text.replace(character, &format!("\\({name}"));
    }
    if text.starts_with('.') { format!("\\&{text}") } else { text }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_command_has_a_page_with_its_examples() {
        let dir = tempfile::tempdir().expect("a folder");
        let pages = write_all(dir.path()).expect("written");
        assert!(pages > 50, "{pages}");
        let read = |name: &str| std::fs::read_to_string(dir.path().join(name)).expect(name);
        assert!(read("man1/ogee.1").contains("Exit codes:"));
        let page = read("man1/ogee-pool-create.1");
        assert!(
            page.contains(".SH EXAMPLES\n.nf\n  ogee pool create default \\-\\-replicas 3"),
            "{page}"
        );
        assert!(!dir.path().join("man1/ogee-admin-manual.1").exists());
        for completion in ["ogee.bash", "_ogee", "ogee.fish"] {
            assert!(read(completion).contains("vhost-blk"), "{completion}");
        }
    }

    /// The reference of one command and of those below it, as Markdown.
    fn reference(command: &mut clap::Command, path: &str, text: &mut String) {
        let level = if path.matches(' ').count() == 1 { "##" } else { "###" };
        let about = command.get_about().map(ToString::to_string).unwrap_or_default();
        let plain = |text: &str| text.replace('<', "&lt;");
        *text += &format!("\n{level} {path}\n\n{}.\n", plain(&about));
        if !command.has_subcommands() {
            let usage = command.render_usage().to_string();
            *text += &format!("\n```text\n{}\n```\n", usage.trim_start_matches("Usage: "));
            let is_own = |it: &&clap::Arg| {
                let is_common =
                    it.is_global_set() || ["help", "version"].contains(&it.get_id().as_str());
                !is_common && !it.is_hide_set()
            };
            for (place, argument) in command.get_arguments().filter(is_own).enumerate() {
                let help = argument.get_help().map(ToString::to_string).unwrap_or_default();
                let head =
                    if place == 0 { "\n| argument | meaning |\n| --- | --- |\n" } else { "" };
                let row = [format!("`{argument}`"), plain(&help)].map(|it| it.replace('|', "\\|"));
                *text += &format!("{head}| {} |\n", row.join(" | "));
            }
        }
        if let Some(notes) = command.get_after_help() {
            *text += &format!("\n```text\n{notes}\n```\n");
        }
        for below in command.get_subcommands_mut().filter(|below| !below.is_hide_set()) {
            let path = format!("{path} {}", below.get_name());
            reference(below, &path, text);
        }
    }

    #[test]
    fn the_reference_of_commands_is_current() {
        let mut top = Cli::command().disable_help_subcommand(true);
        top.build();
        let mut text = "# Reference of commands\n\n\
            <!-- Generated by a test in cli/src/manual.rs. Do not edit. -->\n\n\
            This page has the same text as `--help` and the man pages. `ogee --help` also lists the\n\
            options that every command takes, and the exit codes.\n"
            .to_owned();
        for command in top.get_subcommands_mut() {
            let path = format!("ogee {}", command.get_name());
            reference(command, &path, &mut text);
        }
        let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/guide/commands.md");
        if std::env::var_os("OGEE_BLESS").is_some() {
            std::fs::write(&file, &text).expect("written");
        }
        let is_current = std::fs::read_to_string(&file).is_ok_and(|known| known == text);
        assert!(is_current, "the reference is outdated; run this test with OGEE_BLESS=1");
    }

    #[test]
    fn text_is_no_roff() {
        assert_eq!(escaped(r"a\b --c 'd' ~"), r"a\eb \-\-c \(aqd\(aq \(ti");
        assert_eq!(escaped(".SH"), r"\&.SH");
    }
}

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
        assert!(!dir.path().join("man1/ogee-manual.1").exists());
        for completion in ["ogee.bash", "_ogee", "ogee.fish"] {
            assert!(read(completion).contains("vhost-blk"), "{completion}");
        }
    }

    #[test]
    fn text_is_no_roff() {
        assert_eq!(escaped(r"a\b --c 'd' ~"), r"a\eb \-\-c \(aqd\(aq \(ti");
        assert_eq!(escaped(".SH"), r"\&.SH");
    }
}

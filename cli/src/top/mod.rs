//! `ogee top`: who is busiest, and who is largest. `sample.rs` asks the MDS, and `screen.rs` draws.
//!
//! Invariants: keys work while the MDS is away, and old figures are marked as old. The terminal is
//! restored after an error or a signal too.

mod sample;
mod screen;

use crate::output::Table;
use crate::usage::{self, SortKey};
use crate::{Context, Result};
use clap::Args;
use ogee_cli_support::duration;
use ogee_cli_support::fail::OrError;
use ogee_common::clock;
use ogee_os::signals::StopSignals;
use ratatui::crossterm::event::{self, Event};
use sample::{Sample, Sampler, View};
use screen::Screen;
use std::cell::RefCell;
use std::io::{self, IsTerminal};
use std::time::Duration;

const KEY_INTERVAL: Duration = Duration::from_millis(50);
const DRAW_INTERVAL: Duration = Duration::from_millis(500);
/// Figures count as old once a refresh is this late.
const LATE: Duration = Duration::from_secs(3);

pub(crate) const HELP: &str = "\
Examples:
  ogee top
  ogee top tenants --sort stored
  ogee top --once -n 5

Rates are averages over about three seconds, as the clients report them.
  LATENCY  of an IO, on average; for a disk, of a flush
  QUEUE    IOs in flight
  LIMITED  the part of the latency that the volume's IO limits cause
  STORED   on all disks, with replicas and snapshots, but not what a clone shares with its parent
A host counts the volumes that it has attached for writing.";

#[derive(Debug, Clone, Args)]
pub(crate) struct TopArgs {
    /// What to list
    #[arg(default_value = "volumes")]
    view: View,
    /// Sort by this value, highest first
    #[arg(long, value_name = "KEY", default_value = "load")]
    sort: SortKey,
    /// Only rows with this text in their first or last column
    #[arg(long, value_name = "TEXT")]
    filter: Option<String>,
    /// Time between two refreshes
    #[arg(long, value_name = "DURATION", default_value_t = 2)]
    #[arg(value_parser = duration::SECONDS.parser::<u64>(1..=3600))]
    interval: u64,
    /// Print one table and exit, as with --json or without a terminal
    #[arg(long)]
    once: bool,
    /// Maximum number of rows when printing a single table
    #[arg(long, short = 'n', value_name = "N", default_value_t = 20)]
    limit: usize,
}

pub(crate) async fn run(context: &Context, args: TopArgs) -> Result<()> {
    let mut sampler = Sampler::new(context.cluster()?);
    let sample = sampler.next().await?;
    let screen = Screen::new(sample, args.view, args.sort, args.filter.unwrap_or_default());
    let has_terminal = io::stdin().is_terminal() && io::stdout().is_terminal();
    if args.once || context.out.json || !has_terminal {
        return print_once(context, &screen, args.limit);
    }
    let interval = Duration::from_secs(args.interval);
    let screen = RefCell::new(screen);
    let refresh = async {
        loop {
            tokio::time::sleep(interval).await;
            let next = sampler.next().await;
            screen.borrow_mut().update(next);
        }
    };
    let mut signals = StopSignals::listen()?;
    let done = tokio::select! {
        done = interact(&screen, interval + LATE) => done,
        () = signals.wait() => Ok(()),
        () = refresh => Ok(()),
    };
    done.and(ratatui::try_restore()).or_failure("use the terminal")
}

/// Draws and handles keys until the user quits.
async fn interact(screen: &RefCell<Screen>, old_after: Duration) -> io::Result<()> {
    let mut terminal = ratatui::try_init()?;
    loop {
        let age = Some(screen.borrow().sample.taken.elapsed()).filter(|age| *age > old_after);
        terminal.draw(|frame| screen.borrow_mut().draw(frame, age))?;
        let drawn = clock::now();
        tokio::time::sleep(KEY_INTERVAL).await;
        while drawn.elapsed() < DRAW_INTERVAL && !event::poll(Duration::ZERO)? {
            tokio::time::sleep(KEY_INTERVAL).await;
        }
        while event::poll(Duration::ZERO)? {
            if let Event::Key(key) = event::read()?
                && screen.borrow_mut().press(key).is_break()
            {
                return Ok(());
            }
        }
    }
}

fn print_once(context: &Context, screen: &Screen, limit: usize) -> Result<()> {
    let Sample { summary, notes, .. } = &screen.sample;
    let all = screen.rows();
    context.out.result(&&all[..limit.min(all.len())], |rows| {
        let mut table = Table::new(&screen.view.titles());
        rows.iter().for_each(|row| table.row(row.cells()));
        let notes: String = notes.iter().flat_map(|note| [note, "\n"]).collect();
        let count = usage::shown_of(rows.len(), all.len(), screen.view.noun());
        format!("{summary}\n{notes}\n{table}{count}")
    })
}

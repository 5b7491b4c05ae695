//! What `ogee top` shows, and what its keys do. No IO.

use super::sample::{Sample, View};
use crate::Result;
use crate::output::{counted, shortened};
use crate::usage::{COLUMNS, SortKey, UsageRow};
use clap::ValueEnum;
use ogee_proto::mds::Severity;
use ratatui::Frame;
use ratatui::crossterm::event::{KeyCode, KeyEvent, KeyModifiers};
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::Stylize;
use ratatui::text::{Line, Text};
use ratatui::widgets::{Row, Table, Tabs};
use std::ops::ControlFlow;
use std::time::Duration;

/// The least width of each column. The name takes what is left.
const WIDTHS: [u16; COLUMNS] = [18, 7, 10, 10, 8, 5, 7, 10, 10, 10];
/// A narrow terminal loses these columns first: QUEUE, LIMITED, SIZE, and so on.
const DISPENSABLE: [usize; 7] = [5, 6, 8, 9, 7, 2, 3];

pub(super) struct Screen {
    pub sample: Sample,
    /// Why the last refresh failed.
    error: Option<String>,
    pub view: View,
    sort: SortKey,
    filter: String,
    is_typing: bool,
    first_row: usize,
    page_rows: usize,
}

/// The variant that lies `by` places from `value`, in a circle.
fn turn<T: ValueEnum + Copy + PartialEq>(value: T, by: isize) -> T {
    let all = T::value_variants();
    let at = all.iter().position(|other| *other == value).unwrap_or(0);
    all[(at + all.len()).saturating_add_signed(by) % all.len()]
}

/// Replaces control characters, because clients choose their own descriptions, which must not be
/// able to move the cursor.
fn plain(text: &str) -> Line<'static> {
    text.replace(char::is_control, " ").into()
}

impl Screen {
    pub(super) fn new(sample: Sample, view: View, sort: SortKey, filter: String) -> Self {
        Self {
            sample,
            error: None,
            view,
            sort,
            filter,
            is_typing: false,
            first_row: 0,
            page_rows: 1,
        }
    }

    pub(super) fn update(&mut self, next: Result<Sample>) {
        self.error = next.map(|sample| self.sample = sample).err().map(|error| error.chain());
    }

    /// The rows of the present view that pass the filter, sorted.
    pub(super) fn rows(&self) -> Vec<&UsageRow> {
        let fits =
            |row: &&UsageRow| row.name.contains(&self.filter) || row.detail.contains(&self.filter);
        let mut rows: Vec<_> = self.sample.rows[self.view as usize].iter().filter(fits).collect();
        rows.sort_by(|a, b| self.sort.compare(a, b));
        rows
    }

    /// Handles a key. Returns `Break` if it ends the program.
    pub(super) fn press(&mut self, key: KeyEvent) -> ControlFlow<()> {
        // All keys but those that scroll go back to the first row.
        let row = std::mem::take(&mut self.first_row);
        match key.code {
            KeyCode::Char('c') if key.modifiers == KeyModifiers::CONTROL => {
                return ControlFlow::Break(());
            }
            KeyCode::Char(letter) if self.is_typing => self.filter.push(letter),
            KeyCode::Backspace if self.is_typing => _ = self.filter.pop(),
            KeyCode::Char('q') => return ControlFlow::Break(()),
            KeyCode::Char('/') => self.is_typing = true,
            KeyCode::Enter => self.is_typing = false,
            KeyCode::Esc => {
                self.is_typing = false;
                self.filter.clear();
            }
            KeyCode::Tab => self.view = turn(self.view, 1),
            KeyCode::BackTab => self.view = turn(self.view, -1),
            KeyCode::Right | KeyCode::Char('s' | '>') => self.sort = turn(self.sort, 1),
            KeyCode::Left | KeyCode::Char('<') => self.sort = turn(self.sort, -1),
            KeyCode::Down | KeyCode::Char('j') => self.first_row = row.saturating_add(1),
            KeyCode::Up | KeyCode::Char('k') => self.first_row = row.saturating_sub(1),
            KeyCode::PageDown => self.first_row = row.saturating_add(self.page_rows),
            KeyCode::PageUp => self.first_row = row.saturating_sub(self.page_rows),
            KeyCode::End => self.first_row = usize::MAX,
            KeyCode::Home => {}
            _ => self.first_row = row,
        }
        ControlFlow::Continue(())
    }

    /// `age` is that of the figures, if they are old.
    pub(super) fn draw(&mut self, frame: &mut Frame<'_>, age: Option<Duration>) {
        let head = self.head(age);
        let head_rows = u16::try_from(head.height()).unwrap_or(u16::MAX);
        let line = Constraint::Length(1);
        let parts = [Constraint::Length(head_rows), line, Constraint::Fill(1), line];
        let [top, tabs, body, bottom] = Layout::vertical(parts).areas(frame.area());
        frame.render_widget(head, top);
        let names = View::value_variants().iter().map(|view| format!("{}s", view.noun()));
        frame.render_widget(Tabs::new(names).select(self.view as usize), tabs);

        self.page_rows = body.height.saturating_sub(1).into();
        let rows = self.rows();
        let first_row = self.first_row.min(rows.len().saturating_sub(self.page_rows));
        let table = self.table(&rows[first_row..], body);
        frame.render_widget(if age.is_some() { table.dim() } else { table }, body);
        let count = counted(rows.len(), self.view.noun());
        let keys = match (self.is_typing, &self.filter[..]) {
            (true, filter) => format!("filter: {filter}_   Enter keep   Esc clear"),
            (false, "") => "Tab view   Left/Right sort   / filter   q quit".to_owned(),
            (false, filter) => format!("filter: {filter}   Esc clear   q quit"),
        };
        frame.render_widget(plain(&format!("{count}   {keys}")), bottom);
        self.first_row = first_row;
    }

    fn head(&self, age: Option<Duration>) -> Text<'static> {
        if let Some(age) = age {
            let why = self.error.as_deref().unwrap_or("waiting for the MDS");
            return plain(&format!("NO ANSWER for {} s: {why}", age.as_secs())).red().bold().into();
        }
        let summary = plain(&self.sample.summary).bold();
        let summary = match self.sample.health {
            Severity::Served => summary.green(),
            Severity::Stalled => summary.red(),
            Severity::AtRisk | Severity::Unspecified => summary.yellow(),
        };
        [summary].into_iter().chain(self.sample.notes.iter().map(|note| plain(note))).collect()
    }

    fn table(&self, rows: &[&UsageRow], area: Rect) -> Table<'static> {
        let sorted: &[usize] = match self.sort {
            SortKey::Name => &[0],
            SortKey::Load => &[1],
            SortKey::Throughput => &[2, 3],
            SortKey::Latency => &[4],
            SortKey::Stored => &[7],
            SortKey::Size => &[8],
        };
        let width_of = |shown: &[usize]| shown.iter().map(|at| WIDTHS[*at] + 1).sum::<u16>() - 1;
        let mut shown: Vec<usize> = (0..COLUMNS).collect();
        for column in DISPENSABLE.iter().filter(|column| !sorted.contains(column)) {
            if width_of(&shown) > area.width {
                shown.retain(|at| at != column);
            }
        }
        let mut widths = WIDTHS;
        let spare = area.width.saturating_sub(width_of(&shown));
        let longest = rows.iter().map(|row| row.name.len()).max().unwrap_or(0);
        let for_name =
            u16::try_from(longest).unwrap_or(u16::MAX).saturating_sub(WIDTHS[0]).min(spare);
        widths[0] += for_name;
        widths[COLUMNS - 1] += spare - for_name;
        let row_of = |cells: [String; COLUMNS]| {
            Row::new(shown.iter().map(|&at| {
                let cell = plain(&shortened(&cells[at], widths[at].into()));
                if at == 0 || at == COLUMNS - 1 { cell } else { cell.right_aligned() }
            }))
        };
        let mut titles = self.view.titles().map(str::to_owned);
        sorted.iter().for_each(|at| titles[*at].insert(0, '*'));
        let body = rows.iter().take(self.page_rows).map(|row| {
            if row.is_stalled() { row_of(row.cells()).red() } else { row_of(row.cells()) }
        });
        Table::new(body, shown.iter().map(|at| widths[*at])).header(row_of(titles).reversed())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ogee_reports::usage::UsageView;
    use ratatui::Terminal;
    use ratatui::backend::TestBackend;

    /// `vm1` is the largest of 2,000 volumes, and `vm2000` the busiest.
    fn screen() -> Screen {
        let row = |n: u64| UsageRow {
            name: format!("vm{n}"),
            usage: UsageView { read_iops: n, ..UsageView::default() },
            size_bytes: (3000 - n) << 20,
            detail: "\u{1b}[2J".to_owned(),
        };
        let sample = Sample {
            taken: ogee_common::clock::now(),
            health: Severity::Served,
            summary: "OK".to_owned(),
            notes: vec![],
            rows: [(1..=2000).map(row).collect(), vec![], vec![], vec![]],
        };
        Screen::new(sample, View::Volumes, SortKey::Load, String::new())
    }

    fn drawn(screen: &mut Screen, width: u16, height: u16, age: Option<Duration>) -> String {
        let mut terminal = Terminal::new(TestBackend::new(width, height)).expect("a terminal");
        terminal.draw(|frame| screen.draw(frame, age)).expect("drawn");
        terminal.backend().buffer().content().iter().map(|cell| cell.symbol()).collect()
    }

    #[test]
    fn keys_sort_scroll_and_filter() {
        use KeyCode::{Char, Down, End, Enter, Esc, Left, Tab};
        let mut screen = screen();
        let steps: [(&[KeyCode], &str); 7] = [
            (&[], "vm2000 "),
            (&[End, Down], "vm1 "),
            (&[Left, Left], "*SIZE"),
            (&[Down], "vm2 "),
            (&[Char('/'), Char('7'), Char('7'), Enter], "vm77 "),
            (&[Char('/'), Char('q')], " 0 volumes"),
            (&[Esc, Tab], "TENANT"),
        ];
        for (keys, wanted) in steps {
            assert!(keys.iter().all(|key| screen.press((*key).into()).is_continue()));
            // There is room for one row.
            let text = drawn(&mut screen, 80, 5, None);
            assert!(text.contains(wanted), "{keys:?}:\n{text}");
        }
        assert!(screen.press(Char('q').into()).is_break());
    }

    #[test]
    fn any_terminal_works_and_old_figures_do_not_say_ok() {
        let mut screen = screen();
        for (width, height) in [(0, 0), (1, 1), (20, 3), (300, 90)] {
            assert!(!drawn(&mut screen, width, height, None).contains('\u{1b}'));
        }
        let text = drawn(&mut screen, 80, 24, Some(Duration::from_secs(9)));
        assert!(text.contains("NO ANSWER for 9 s") && !text.contains("OK"), "{text}");
    }
}

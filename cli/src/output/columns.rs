//! A table with one row for each item, described column by column.

use super::counted;
use ogee_common::table::Table;
use std::fmt;

/// The maximum number of columns in a table.
const COLUMNS_MAX: usize = 16;

pub(crate) struct Columns<'a, T> {
    items: &'a [T],
    titles: Vec<&'static str>,
    rows: Vec<[String; COLUMNS_MAX]>,
}

pub(crate) fn table<T>(items: &[T]) -> Columns<'_, T> {
    Columns { items, titles: vec![], rows: vec![Default::default(); items.len()] }
}

impl<'a, T> Columns<'a, T> {
    pub(crate) fn column<D: fmt::Display>(
        mut self,
        title: &'static str,
        cell: impl Fn(&'a T) -> D,
    ) -> Self {
        for (row, item) in self.rows.iter_mut().zip(self.items) {
            row[self.titles.len()] = cell(item).to_string();
        }
        self.titles.push(title);
        self
    }

    /// The table, and below it the number of its items: `2 volumes`.
    pub(crate) fn counted(&self, noun: &str) -> String {
        format!("{self}{}", counted(self.items.len(), noun))
    }
}

impl<T> fmt::Display for Columns<'_, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut table = Table::new(&self.titles);
        self.rows.iter().for_each(|row| table.row(row.clone()));
        table.fmt(f)
    }
}

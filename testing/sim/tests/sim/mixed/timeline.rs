//! [`Timeline`], the sequence of all states that the disks of one VM have had.
//!
//! The sequence is linear because a guest has one write in flight at a time, across all its disks,
//! and because the operator stops the guest before it replaces a disk's content.

use super::content::{Change, Content};
use anyhow::{Result, bail};
use ogee_common::clock;
use std::rc::Rc;

/// A disk of a VM by its index, and the content that was found on it or on a copy of it.
pub(super) type Observation = (usize, Rc<Content>);

struct State {
    disks: Vec<Rc<Content>>,
    /// Whether a write led to this state. Its sectors may take effect one by one.
    is_after_write: bool,
    began_ms: u64,
    /// When the change to the following state was acknowledged.
    ended_ms: Option<u64>,
}

#[derive(Default)]
pub(super) struct Timeline(Vec<State>);

impl Timeline {
    /// The newest state of all disks, including a write that is in flight.
    pub(super) fn current(&self) -> Vec<Rc<Content>> {
        self.0.last().map(|state| state.disks.clone()).unwrap_or_default()
    }

    /// Adds the state after a write that is about to be sent.
    pub(super) fn begin_write(&mut self, change: &Change) {
        let mut disks = self.current();
        disks[change.disk] = Rc::new(disks[change.disk].with(change));
        self.begin(disks, true);
    }

    /// Adds a state that the operator has caused, for example by a rollback.
    pub(super) fn replace(&mut self, observations: &[Observation]) {
        let mut disks = self.current();
        for (disk, content) in observations {
            disks.resize_with(disks.len().max(disk + 1), Rc::default);
            disks[*disk] = content.clone();
        }
        self.begin(disks, false);
        self.acknowledge();
    }

    fn begin(&mut self, disks: Vec<Rc<Content>>, is_after_write: bool) {
        self.0.push(State { disks, is_after_write, began_ms: clock::unix_ms(), ended_ms: None });
    }

    /// From now on, only the newest state may be seen.
    pub(super) fn acknowledge(&mut self) {
        if let [.., previous, _] = &mut self.0[..] {
            previous.ended_ms = Some(clock::unix_ms());
        }
    }

    /// Fails unless the VM has had all these contents at one instant, no earlier than `since_ms`.
    pub(super) fn require_state(&self, observations: &[Observation], since_ms: u64) -> Result<()> {
        let matches = |at: &usize| {
            let state = &self.0[*at];
            let before = &self.0[at - usize::from(state.is_after_write)];
            let fits = |(disk, found): &Observation| {
                found.lies_between(&before.disks[*disk], &state.disks[*disk])
            };
            observations.iter().all(fits)
        };
        match (0..self.0.len()).rfind(matches).map(|at| self.0[at].ended_ms) {
            Some(Some(ended_ms)) if ended_ms < since_ms => {
                bail!("it is stale: it shows a state that ended at {ended_ms}, before {since_ms}")
            }
            Some(_) => Ok(()),
            None => bail!("the VM never had that state:{}", self.nearest(observations)),
        }
    }

    /// Describes, for each disk, the state that differs from the observation in the fewest sectors.
    fn nearest(&self, observations: &[Observation]) -> String {
        let mut text = String::new();
        for (disk, found) in observations {
            let distance = |state: &&State| found.differences(&state.disks[*disk]).len();
            let Some(best) = self.0.iter().map(|state| distance(&state)).min() else { continue };
            let nearest = Vec::from_iter(self.0.iter().filter(|state| distance(state) == best));
            let (first, last) = (nearest[0], nearest[nearest.len() - 1]);
            text += &format!("\ndisk {disk} is nearest to its state from {}", first.began_ms);
            text += &last.ended_ms.map_or(" until now".to_owned(), |ms| format!(" until {ms}"));
            if let Err(wrong) = found.require(&first.disks[*disk]) {
                text += &format!(", but {wrong}");
            }
        }
        text
    }
}

/// Tests the oracle itself, with one copy for each way in which a copy can be wrong.
pub(crate) fn test_the_oracle() -> Result<()> {
    let write = |disk, sectors: std::ops::Range<u64>, stamp| Change {
        disk,
        bytes: sectors.start * 512..sectors.end * 512,
        stamp: Some(stamp),
    };
    let of = |changes: &[&Change]| {
        Rc::new(changes.iter().fold(Content::default(), |content, change| content.with(change)))
    };
    let (first, second, third) = (write(0, 0..2, 1), write(0, 8..10, 2), write(1, 0..1, 3));
    let mut timeline = Timeline::default();
    timeline.replace(&[(0, of(&[])), (1, of(&[]))]);
    for change in [&first, &second, &third] {
        timeline.begin_write(change);
        timeline.acknowledge();
    }
    let accepts = |found: &[Observation], since| timeline.require_state(found, since).is_ok();
    let half_of_second = write(0, 9..10, 2);
    anyhow::ensure!(accepts(&[(0, of(&[&first])), (1, of(&[]))], 0), "an old state");
    anyhow::ensure!(accepts(&[(0, of(&[&first, &half_of_second]))], 0), "a write in flight");
    anyhow::ensure!(accepts(&[(1, of(&[&third]))], u64::MAX), "the current state");
    anyhow::ensure!(!accepts(&[(0, of(&[&first]))], u64::MAX), "a stale copy passes");
    anyhow::ensure!(!accepts(&[(0, of(&[&second]))], 0), "reordered writes pass");
    anyhow::ensure!(!accepts(&[(0, of(&[&first])), (1, of(&[&third]))], 0), "two instants pass");
    anyhow::ensure!(!accepts(&[(1, of(&[&first]))], 0), "another disk's data passes");
    Ok(())
}

//! The commands that the console may run, and who may run them. Pure.
//!
//! Invariant: a value from a request ends up after `=` or after `--`, so it is never an option. No
//! command here takes a volume from its guest, or reads or writes a file.

use ogee_snapclone::service::TokenRole::{self, Admin, Operator, Viewer};
use std::collections::HashMap;

/// Route below `/api/`, least role, and command line. `$name` is a query parameter. A viewer's
/// routes take GET, the others POST.
const COMMANDS: &[(&str, TokenRole, &str)] = &[
    ("status", Viewer, "status"),
    ("chunkservers", Viewer, "cluster chunkservers"),
    ("copysets", Viewer, "cluster copysets"),
    ("moves", Viewer, "cluster moves"),
    ("rebalance", Viewer, "cluster rebalance"),
    ("outage", Viewer, "cluster outage"),
    ("versions", Viewer, "cluster upgrade"),
    ("pools", Viewer, "pool ls"),
    ("volumes", Viewer, "volume ls --recursive"),
    ("snapshots", Viewer, "snapshot ls -- $volume"),
    ("tasks", Viewer, "task ls"),
    ("why", Viewer, "why -- $volume"),
    ("create", Operator, "volume create --size=$size --pool=$pool -- $volume"),
    ("resize", Operator, "volume resize --size=$size -- $volume"),
    ("snapshot", Operator, "snapshot create -- $snapshot"),
    ("clone", Operator, "clone -- $source $volume"),
    ("rollback", Operator, "rollback -- $snapshot"),
    ("cancel", Operator, "task cancel -- $task"),
    ("drain", Admin, "cluster out -- $chunkserver"),
    ("undrain", Admin, "cluster in -- $chunkserver"),
    ("pause", Admin, "cluster rebalance --pause"),
    ("resume", Admin, "cluster rebalance --resume"),
    ("limit", Admin, "cluster rebalance --limit=$limit"),
];

/// The least role and the command line of a route.
pub(crate) fn find(route: &str) -> Option<(TokenRole, &'static str)> {
    COMMANDS.iter().find(|(name, ..)| *name == route).map(|(_, role, line)| (*role, *line))
}

/// Fills in the parameters. The error says which one is missing or not expected.
pub(crate) fn arguments(
    line: &str,
    mut given: HashMap<String, String>,
) -> Result<Vec<String>, String> {
    let fill = |word: &str| {
        let Some((prefix, name)) = word.split_once('$') else { return Ok(word.to_owned()) };
        let value = given.remove(name).filter(|value| !value.contains('\0'));
        value.map(|value| format!("{prefix}{value}")).ok_or(format!("give the parameter {name}"))
    };
    let words = line.split(' ').map(fill).collect::<Result<_, _>>()?;
    given.keys().next().map_or(Ok(words), |name| Err(format!("there is no parameter {name:?}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_value_can_become_an_option() {
        for (route, _, line) in COMMANDS {
            let mut options = line.split(' ').take_while(|word| *word != "--");
            assert!(options.all(|word| !word.contains('$') || word.contains("=$")), "{route}");
        }
        let given = HashMap::from([("snapshot".to_owned(), "a@b --detach".to_owned())]);
        let words = arguments("rollback -- $snapshot", given.clone()).expect("complete");
        assert_eq!(words, ["rollback", "--", "a@b --detach"]);
        assert!(arguments("status", given).is_err());
    }
}

//! Asks for confirmation before a command permanently destroys things that its arguments do not
//! name.
//!
//! Invariant: only a person at a terminal is asked. A script needs `--yes`, and never waits.

use crate::Result;
use clap::Args;
use ogee_cli_support::fail::{self, OrError};
use ogee_proto::MdsErrorKind;
use std::io::{self, IsTerminal, Write};

#[derive(Debug, Clone, Copy, Args)]
pub(crate) struct Confirm {
    /// Do not ask; needed without a terminal
    #[arg(long, short)]
    pub yes: bool,
}

impl Confirm {
    /// Makes a change whose consequences the MDS determines. `change` is called with whether the
    /// user has confirmed. If the MDS refuses the change as unconfirmed, this shows the
    /// consequences, asks, and calls `change` again.
    pub(crate) async fn ask_if_needed<T, F: Future<Output = Result<T>>>(
        self,
        change: impl Fn(bool) -> F,
    ) -> Result<T> {
        let reason = MdsErrorKind::NeedsConfirmation.as_str();
        match change(self.yes).await {
            Err(error) if error.reason() == Some(reason) => {
                self.ask(&error.chain()).map_err(|refusal| refusal.with_reason(reason))?;
                change(true).await
            }
            done => done,
        }
    }

    /// Asks the user to confirm `effect`, which is one line such as
    /// `this deletes 3 volumes permanently`. Blocks.
    pub(crate) fn ask(self, effect: &str) -> Result<()> {
        if self.yes {
            return Ok(());
        }
        if !(io::stdin().is_terminal() && io::stderr().is_terminal()) {
            return Err(fail::usage(format!("{effect}; if you mean that, add --yes")));
        }
        let mut answer = String::new();
        write!(io::stderr(), "ogee: {effect}\nType yes to continue: ")
            .and_then(|()| io::stdin().read_line(&mut answer))
            .or_failure("ask for confirmation")?;
        match answer.trim().to_lowercase().as_str() {
            "y" | "yes" => Ok(()),
            _ => Err(fail::failure("not confirmed; nothing was changed")),
        }
    }
}

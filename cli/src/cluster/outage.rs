//! `ogee cluster outage`: the volumes whose copysets or clients are in trouble.

use crate::output::{or_dash, table};
use crate::{Context, Result};
use ogee_proto::mds::CopysetState;
use ogee_reports::outage::Trouble;

pub(super) async fn run(context: &Context) -> Result<()> {
    let found = ogee_reports::outage::list(&context.cluster()?).await?;
    context.out.result(&found, |found| {
        if found.is_empty() {
            return "no volume is affected".to_owned();
        }
        let way_out = match found[0].state {
            Trouble::Copyset(CopysetState::Stopped) => {
                "\nif the disks will never come back: ogee admin declare-lost --help"
            }
            _ => "",
        };
        let table = table(found)
            .column("VOLUME", |v| &v.volume)
            .column("EFFECT", |v| v.effect)
            .column("PART", |v| or_dash(v.percent.map(|percent| format!("{percent} %"))))
            .column("ATTACHED BY", |v| {
                [&v.attached_by[..], if v.client_gone { " (gone)" } else { "" }].concat()
            });
        table.counted("volume") + "; the cause: ogee status" + way_out
    })
}

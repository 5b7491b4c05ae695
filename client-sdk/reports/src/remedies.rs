//! What to do about each kind of problem. The guide's page is the only source, so the command, the
//! console and the guide cannot disagree.

use ogee_proto::mds::ProblemKind;

const PAGE: &str = include_str!("../../../docs/guide/problems.md");

/// The first paragraph of the kind's section, on one line. Commands are in backticks. Empty for a
/// kind that only a newer MDS knows.
pub fn remedy(kind: ProblemKind) -> String {
    let section = PAGE.split_once(&format!("\n### {kind}\n\n")).map_or("", |(_, rest)| rest);
    section.lines().take_while(|line| !line.is_empty()).collect::<Vec<_>>().join(" ")
}

/// That section, relative to the folder of the guide.
pub fn guide(kind: ProblemKind) -> String {
    format!("problems.md#{kind}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_kind_has_a_section_that_begins_with_a_remedy() {
        let lacks =
            |kind: &&ProblemKind| remedy(**kind).is_empty() || remedy(**kind).contains("](");
        let lacking: Vec<_> = ProblemKind::ALL.iter().filter(lacks).collect();
        assert!(lacking.is_empty(), "{lacking:?} need a first paragraph without links");
        for heading in PAGE.lines().filter_map(|line| line.strip_prefix("### ")) {
            assert!(ProblemKind::parse(heading).is_some(), "{heading} is no kind");
        }
    }
}

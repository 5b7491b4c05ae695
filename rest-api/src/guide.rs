//! The guide as HTML, so that a problem can link to its remedy. The pages are compiled into the
//! program, so they match its version and need neither the internet nor a working cluster.
//!
//! Invariant: pages keep their file names, and headings get the anchors that mdBook gives them. So
//! `health.md#reads-that-fail` means the same here as in the repository.

use pulldown_cmark::{Event, Options, Parser, Tag, TagEnd, html};

/// File names and their Markdown.
pub(crate) const PAGES: &[(&str, &str)] = include!(concat!(env!("OUT_DIR"), "/pages.rs"));

/// A whole HTML document for one of the [`PAGES`].
pub(crate) fn render(markdown: &str) -> String {
    let mut events = without_dead_links(Parser::new_ext(markdown, Options::ENABLE_TABLES));
    let mut rest = events.as_mut_slice();
    while let Some((event, after)) = rest.split_first_mut() {
        if let Event::Start(Tag::Heading { id, .. }) = event {
            *id = Some(anchor(after).into());
        }
        rest = after;
    }
    let mut body = String::new();
    html::push_html(&mut body, events.into_iter());
    include_str!("../../console/web/guide.html").replace("{page}", &body)
}

/// Keeps only the text of pictures, and of links to files that the console does not have.
fn without_dead_links(parser: Parser<'_>) -> Vec<Event<'_>> {
    let mut is_served = false;
    let kept = parser.filter(|event| match event {
        Event::Start(Tag::Link { dest_url, .. }) => {
            let file = dest_url.split('#').next().unwrap_or_default();
            is_served = file.is_empty()
                || file.starts_with("https://")
                || PAGES.iter().any(|(name, _)| *name == file);
            is_served
        }
        Event::End(TagEnd::Link) => is_served,
        Event::Start(Tag::Image { .. }) | Event::End(TagEnd::Image) => false,
        _ => true,
    });
    kept.collect()
}

/// The anchor of the heading whose text `events` begin with.
fn anchor(events: &[Event<'_>]) -> String {
    let mut anchor = String::new();
    for event in events {
        match event {
            Event::Text(text) | Event::Code(text) => {
                anchor += &text.to_lowercase().replace(' ', "-")
            }
            Event::End(TagEnd::Heading(_)) => break,
            _ => {}
        }
    }
    anchor.retain(|c| c.is_alphanumeric() || "-_".contains(c));
    anchor
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    #[test]
    fn every_link_leads_to_a_page_and_a_heading() {
        let pages: BTreeMap<_, _> =
            PAGES.iter().map(|(name, text)| (*name, render(text))).collect();
        let mut anchors = 0;
        for (name, page) in &pages {
            let links = page.split("<a href=\"").skip(1).filter_map(|rest| rest.split('"').next());
            for link in links.filter(|link| !link.starts_with("https://") && *link != "../") {
                let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
                let target = if file.is_empty() { page } else { &pages[file] };
                if !anchor.is_empty() {
                    assert!(target.contains(&format!(" id=\"{anchor}\"")), "{name}: {link}");
                    anchors += 1;
                }
            }
        }
        assert!(anchors > 50, "found only {anchors}");
    }

    #[test]
    fn a_link_out_of_the_guide_keeps_its_text() {
        let page = render("See [the store](../internals/chunk-store.md), [limits](limits.md).");
        assert!(
            page.contains(r#"<p>See the store, <a href="limits.md">limits</a>.</p>"#),
            "{page}"
        );
    }
}

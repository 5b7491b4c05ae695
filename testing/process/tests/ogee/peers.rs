//! `ogee peer` between two clusters from a plain `ogee dev up`, only one of them with TLS.

use crate::support::Cli;
use ogee_test_support::wait;
use ogee_testkit::cluster::Cluster;

fn site(name: &str, options: &[&str]) -> Cluster {
    let mut cluster = Cluster::unstarted(name, 1, 1).expect("a folder");
    cluster.answer(&[&["dev", "up", "--chunkservers", "1", "--copysets", "1"], options].concat());
    cluster.revive().expect("it runs");
    cluster.logs().expect("a connection is refused");
    cluster.logs().expect("connect to a peer");
    cluster
}

fn peer<'a>(words: &[&'a str]) -> Vec<&'a str> {
    [&["peer"], words].concat()
}

#[test]
#[ignore = "system test"]
fn a_refused_token_changes_nothing_and_a_good_one_pairs() {
    let berlin = site("peers-berlin", &["--tls"]);
    let paris = site("peers-paris", &[]);
    let invite = || {
        berlin.answer(&peer(&["invite", "paris"]))["token"].as_str().expect("a token").to_owned()
    };
    let [replaced, token] = [invite(), invite()];
    assert!(berlin.fails(&peer(&["add", "x", &token]), 2).contains("on the other one"));
    assert!(paris.fails(&peer(&["add", "berlin", &token[..90]]), 2).contains("whole word"));
    let refuse = || paris.fails(&peer(&["add", "berlin", &replaced, "--timeout", "120"]), 1);
    assert!(refuse().contains("does not know this pairing"));
    assert_eq!(paris.answer(&peer(&["ls"])), serde_json::json!([]));

    let paired = paris.answer(&peer(&["add", "berlin", &token, "--timeout", "120"]));
    refuse();
    for site in [&berlin, &paris] {
        wait::until("an answer", || site.answer(&peer(&["ls"]))[0]["reachable"] == true);
        let listed = &site.answer(&peer(&["ls"]))[0];
        assert!(listed["state"] == "paired" && listed["fingerprint"] == paired["fingerprint"]);
        let log = std::fs::read_to_string(site.path("cluster/mds-1/log")).expect("a log");
        assert!(log.contains("add_peer") && !log.contains("ogeepeer1."), "{log}");
    }
    assert_eq!(berlin.answer(&peer(&["revoke", "paris"]))["state"], "unpaired");
    paris.answer(&peer(&["rm", "berlin"]));
    berlin.shut_down().and(paris.shut_down()).expect("a clean end");
}

//! Links between nodes that fail, lose packets or are slow.

use std::time::Duration;

use super::delay::Delay;
use super::story::Story;
use super::{notes, says, seconds, tell};

#[test]
fn blocked_deliveries_are_reported() {
    tell(async {
        let mut story = Story::begin(2).await;
        story.may_lose([0], 1);
        story.may_lose([1], 0);
        // both nodes hear by gossip that the other is alive, but there is no third node to use
        // instead
        story.stage.cut_links(0, 1);
        story.stage.cut_links(1, 0);
        let words = "deliveries from n0 to n1 have not moved for";
        story.wait(words, |story| says(story, 0, words)).await;
        let status = story.nodes.list[0].status().expect("it answers");
        assert_eq!(status["is_well"], false);
        assert!(status["nodes"][1]["deliveries_blocked"].as_u64() >= Some(5), "{status}");
        assert!(story.nodes.list[0].http("/metrics").contains("jabiru_cluster_queues_blocked 1"));
        assert!(story.nodes.list[0].log().contains("deliveries to a node do not move"));
        story.heal();
        story.end().await;
    });
}

#[test]
fn nodes_without_a_link_use_a_third() {
    tell(async {
        let mut story = Story::begin(3).await;
        story.cut_pair(0, 2);
        story.talk(seconds(5)).await;
        // the status of any node shows it
        for (from, to) in [("n0", "n2"), ("n2", "n0")] {
            let note = format!("{from} cannot reach {to} itself: it goes through n1");
            story.wait(&note, |story| notes(story, 1).contains(&note)).await;
        }
        story.heal();
        story
            .wait("all is direct again", |story| {
                notes(story, 1).iter().all(|note| !note.contains("it goes through"))
            })
            .await;
        story.end().await;
    });
}

#[test]
fn one_way_link_uses_a_third_node() {
    tell(async {
        let mut story = Story::begin(3).await;
        story.stage.cut(0, 2);
        story.talk(seconds(5)).await;
        story.heal();
        story.end().await;
    });
}

#[test]
fn node_receives_nothing() {
    tell(async {
        let mut story = Story::begin(3).await;
        // a link that fails in one direction does not show which of its nodes is at fault
        for other in [0, 2] {
            story.stage.cut(other, 1);
            story.may_lose([other], 1);
            story.may_lose([1], other);
        }
        story.talk(seconds(5)).await;
        story.heal();
        story.end().await;
    });
}

#[test]
fn one_third_of_packets_is_lost() {
    tell(async {
        let mut story = Story::begin(3).await;
        for (from, to) in [(0, 1), (1, 0), (0, 2), (2, 0), (1, 2), (2, 1)] {
            story.stage.lose(from, to, 0.3);
        }
        story.talk(seconds(8)).await;
        story.heal();
        story.end().await;
    });
}

#[test]
fn link_fails_repeatedly() {
    tell(async {
        let mut story = Story::begin(3).await;
        for _ in 0..4 {
            story.cut_pair(0, 1);
            story.talk(Duration::from_millis(700)).await;
            story.heal();
            story.talk(Duration::from_millis(700)).await;
        }
        story.end().await;
    });
}

#[test]
fn all_links_fail_for_a_moment() {
    tell(async {
        let mut story = Story::begin(3).await;
        for span in [6, 50, 250] {
            for pair in [(0, 1), (0, 2), (1, 2)] {
                story.cut_pair(pair.0, pair.1);
            }
            story.talk(Duration::from_millis(span)).await;
            story.heal();
            story.talk(seconds(1)).await;
        }
        story.end().await;
    });
}

#[test]
fn slow_network() {
    tell(async {
        // The network delivers out of order, which leaves a connection little throughput. Archives
        // would take most of it.
        let mut story = Story::begin_with(3, |nodes| {
            let off = "[archive]\nenabled = false";
            nodes.list.iter().for_each(|node| node.configure("[archive]", off));
        })
        .await;
        let (delay, jitter) = (Duration::from_millis(300), Duration::from_millis(60));
        let delay = Delay::begin(&story.stage, 3, delay, jitter);
        story.talk(seconds(5)).await;
        let begin = story.load.now();
        story.talk(seconds(7)).await;
        let end = story.load.now();
        // the delay of one transfer, and of two more for packets that count as lost because later
        // ones have overtaken them
        story.must_be_fast(&[0, 1, 2], (begin, end), None, Duration::from_millis(1_200));
        story.heal();
        delay.end();
        story.end().await;
    });
}

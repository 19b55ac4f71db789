//! Nodes that are killed or frozen, or run on machines with faults.

use super::flood::{Flood, Flooded};
use super::story::Story;
use super::{FAST, says, seconds, tell};
use crate::support::disk::SmallDisk;
use crate::support::{DOMAIN, Nodes};

#[test]
fn killed_node_returns() {
    tell(async {
        let mut story = Story::begin(3).await;
        story.kill(1);
        story.talk(seconds(5)).await;
        story.restart(1);
        story.end().await;
    });
}

#[test]
fn node_is_frozen_for_a_second() {
    tell(freeze(1));
}

#[test]
fn node_is_frozen_for_long() {
    let time = std::env::var("JABIRU_STANDSTILL").ok().and_then(|time| time.parse().ok());
    tell(freeze(time.unwrap_or(5)));
}

#[test]
fn archives_are_whole_after_a_node_was_frozen() {
    tell(async {
        let mut story = Story::begin(3).await;
        story.all_may_lose(1);
        for time in [5, 1] {
            story.signal(1, "-STOP");
            story.talk(seconds(time)).await;
            story.signal(1, "-CONT");
            story.talk(seconds(1)).await;
        }
        story.end().await;
    });
}

/// Freezes a node. Without archives: with them, messages pass the home nodes of both accounts, and
/// wait until a frozen one is noticed.
async fn freeze(time: u64) {
    let without_archives = |nodes: &mut Nodes| {
        nodes.list.iter().for_each(|node| {
            node.configure("[archive]", "[archive]\nenabled = false");
        });
    };
    let mut story = Story::begin_with(3, without_archives).await;
    story.all_may_lose(1);
    let usual = story.usual().await;
    let begin = story.load.now();
    story.signal(1, "-STOP");
    story.talk(seconds(time)).await;
    let end = story.load.now();
    story.signal(1, "-CONT");
    story.must_be_fast(&[0, 2], (begin, end), Some(usual), FAST);
    story.end().await;
}

#[test]
fn all_nodes_are_killed_at_once() {
    tell(async {
        let mut story = Story::begin(3).await;
        (0..3).for_each(|at| story.kill(at));
        (0..3).for_each(|at| story.spawn(at));
        story.talk(seconds(3)).await;
        story.end().await;
    });
}

#[test]
fn clocks_are_ten_minutes_off() {
    tell(async {
        let mut story = Story::begin_with(3, |nodes| {
            nodes.list[0].place.shift_clock("+10m");
            nodes.list[2].place.shift_clock("-10m");
        })
        .await;
        story.kill(0);
        story.talk(seconds(3)).await;
        story.restart(0);
        story.end().await;
    });
}

#[test]
fn node_has_no_file_descriptors_left() {
    tell(async {
        let mut story = Story::begin(3).await;
        let before = story.files(1);
        story.limit_files(1, before);
        // the node loses its links as well, and cannot open new ones while it is frozen
        story.cut_pair(0, 1);
        story.talk(seconds(2)).await;
        story.heal();
        story.talk(seconds(2)).await;
        story.limit_files(1, 20_000);
        story.end().await;
    });
}

#[test]
fn one_client_floods_another() {
    tell(async {
        let mut story = Story::begin(3).await;
        let begin = story.load.now();
        let flood = Flood::begin(&story, 0, 1).await;
        story.talk(seconds(5)).await;
        let others = story.quantile(&[0, 1, 2], (begin, story.load.now()), 500);
        let Flooded { count, time, median } = flood.end().await;
        // [c2s.per_account] lets 2,000 pass at once and then 1,000 a second. A second's worth may
        // have been read before the server pauses
        let allowed = 3_000.0 + 1_000.0 * time.as_secs_f64();
        assert!(f64::from(count) <= allowed, "{count} messages in {time:?}");
        assert!(count > 100, "{count} messages are no flood");
        assert!(others < median, "others wait for {others:?}, and the flood for {median:?}");
        story.end().await;
    });
}

#[test]
fn slow_disk() {
    tell(async {
        let mut slow = None;
        let prepare = |nodes: &mut Nodes| {
            slow = Some(nodes.list[1].place.slow_disk(nodes.folder.path()));
        };
        let mut story = Story::begin_with(3, prepare).await;
        let usual = story.usual().await;
        slow.expect("prepared").begin();
        let begin = story.load.now();
        story.talk(seconds(4)).await;
        let end = story.load.now();
        // what needs no disk does not wait for the slow one
        story.must_be_fast(&[0, 2], (begin, end), Some(usual), FAST);
        story.end().await;
    });
}

#[test]
fn full_disk() {
    tell(async {
        let folder = tempfile::tempdir().expect("a folder");
        let Some(disk) = SmallDisk::mount(folder.path(), "8m") else { return };
        let place = format!("[server]\ndata_dir = {:?}", folder.path());
        let prepare = |nodes: &mut Nodes| nodes.list[1].configure("[server]", &place);
        let mut story = Story::begin_with(3, prepare).await;
        let usual = story.usual().await;
        disk.fill();
        let begin = story.load.now();
        story.wait("its store fails", |story| says(story, 2, "n1 cannot keep changes")).await;
        // this node is the home node of a third of these accounts
        for user in 0..12 {
            let jid = format!("full{user}@{DOMAIN}");
            let at = |step: usize| &story.nodes.list[(user + step) % 3];
            at(0).jabiru(&["user", "add", &jid], "first");
            at(1).jabiru(&["user", "password", &jid], "second");
        }
        story.talk(seconds(4)).await;
        let end = story.load.now();
        // what needs no disk is as fast as before
        story.must_be_fast(&[0, 2], (begin, end), Some(usual), FAST);
        disk.relieve();
        story.end().await;
    });
}

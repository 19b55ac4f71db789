//! Chat rooms (XEP-0045) and publish-subscribe (XEP-0060): many recipients, and many members. The
//! first account creates the room or node, and is the one that writes.

use std::time::{Duration, Instant};

use clap::Args;

use crate::Target;
use crate::audience::{Audience, Counted};
use crate::machine::usage;
use crate::report::Report;

const MUC: &str = "http://jabber.org/protocol/muc";
const PUBSUB: &str = "http://jabber.org/protocol/pubsub";

/// Number of occupants whose entries are measured.
const ENTRIES: usize = 50;

/// Number of members that one request adds.
const MEMBERS_AT_ONCE: usize = 1_000;

/// Options of the measurements.
#[derive(Args, Clone, Debug)]
#[group(skip)]
pub struct Group {
    /// Address of the service for rooms or for publish-subscribe.
    #[arg(long)]
    service: String,
    /// Name of the room or node, which must not exist yet.
    #[arg(long, default_value = "load")]
    name: String,
    /// How often each figure is measured.
    #[arg(long, default_value_t = 1)]
    rounds: usize,
    /// Duration of each measurement, in seconds.
    #[arg(long, default_value_t = 2)]
    seconds: u64,
    /// Number of messages that are sent at once in the measurement of bursts.
    #[arg(long, default_value_t = 20)]
    burst: usize,
}

impl Group {
    fn room(&self) -> String {
        format!("{}@{}", self.name, self.service)
    }

    fn entry(&self, number: usize) -> (usize, String) {
        let x = format!("<x xmlns='{MUC}'><history maxstanzas='0'/></x>");
        (number, format!("<presence to='{}/n{number}'>{x}</presence>", self.room()))
    }

    /// The first client enters the room, and turns on the `settings`.
    async fn create_room(&self, audience: &Audience, settings: &[&str]) -> anyhow::Result<()> {
        audience.send(self.entry(0), (Counted::Presence, 1), 0).await?;
        let field = |name| format!("<field var='muc#roomconfig_{name}'><value>1</value></field>");
        let form = format!(
            "<query xmlns='{MUC}#owner'><x xmlns='jabber:x:data' type='submit'>\
             <field var='FORM_TYPE'><value>{MUC}#roomconfig</value></field>{}</x></query>",
            String::from_iter(settings.iter().map(field))
        );
        audience.set(0, (&self.room(), &form), 0).await
    }

    /// Measures deliveries of single texts and of bursts.
    async fn report_deliveries(
        &self,
        (target, audience): (&Target, &mut Audience),
        report: &mut Report,
        stanza: impl Fn(&str) -> String,
    ) -> anyhow::Result<()> {
        let time = Duration::from_secs(self.seconds);
        for (name, burst) in [("deliveries_a_cpu_second", 1), ("in_bursts", self.burst)] {
            for _ in 0..self.rounds {
                let (count, used) = audience.spread_texts(target, (time, burst), &stanza).await?;
                report.push(name, count as f64 / used.cpu.max(0.01));
                if burst == 1 {
                    report.push("kernel_percent", used.kernel_percent());
                }
            }
        }
        Ok(())
    }
}

/// All clients enter a room. Measures the last entries, one at a time, and then messages.
pub async fn room(target: &Target, group: &Group) -> anyhow::Result<()> {
    let (mut audience, room) = (Audience::log_in(target).await?, group.room());
    group.create_room(&audience, &["persistentroom"]).await?;
    let measured = target.users.saturating_sub(ENTRIES).max(1)..target.users;
    // a newcomer and each occupant see each other, and the newcomer sees itself
    let presence_of = |number: usize| (Counted::Presence, 2 * number + 1);
    for number in 1..measured.start {
        audience.send(group.entry(number), presence_of(number), 20 * number).await?;
    }
    let mut entry_times = Vec::new();
    for round in 0..group.rounds {
        for number in measured.clone().rev().filter(|_| round > 0) {
            let exit = format!("<presence type='unavailable' to='{room}/n{number}'/>");
            audience.send((number, exit), (Counted::Presence, number + 1), 0).await?;
        }
        audience.wait(Counted::Presence, 0).await?;
        let before = usage(&target.pid);
        for number in measured.clone() {
            audience.send(group.entry(number), presence_of(number), 0).await?;
        }
        entry_times.push((usage(&target.pid).cpu - before.cpu) * 1e3 / measured.len() as f64);
    }
    let mut report = Report::default();
    report.figures("entry_cpu_milliseconds", &entry_times);
    let message =
        |text: &str| format!("<message type='groupchat' to='{room}'><body>{text}</body></message>");
    group.report_deliveries((target, &mut audience), &mut report, message).await?;
    // otherwise each occupant would be told of each other one that leaves
    audience.set(0, (&room, &format!("<query xmlns='{MUC}#owner'><destroy/></query>")), 0).await?;
    report.print(target.json);
    Ok(())
}

/// All clients subscribe to a node. Measures publications.
pub async fn publish(target: &Target, group: &Group) -> anyhow::Result<()> {
    let (mut audience, Group { service, name, .. }) = (Audience::log_in(target).await?, group);
    let pubsub = |request: String| format!("<pubsub xmlns='{PUBSUB}'>{request}</pubsub>");
    audience.set(0, (service, &pubsub(format!("<create node='{name}'/>"))), 0).await?;
    for (number, account) in audience.accounts.iter().enumerate() {
        let request = pubsub(format!("<subscribe node='{name}' jid='{account}'/>"));
        let presence = (number, "<presence/>".to_owned());
        audience.send(presence, (Counted::Presence, 1), target.at_once).await?;
        audience.set(number, (service, &request), target.at_once).await?;
    }
    audience.wait(Counted::Result, 0).await?;
    let publication = |text: &str| {
        let item = format!("<item><text xmlns='urn:example:load'>{text}</text></item>");
        let request = pubsub(format!("<publish node='{name}'>{item}</publish>"));
        format!("<iq type='set' id='publish' to='{service}'>{request}</iq>")
    };
    let mut report = Report::default();
    group.report_deliveries((target, &mut audience), &mut report, publication).await?;
    report.print(target.json);
    Ok(())
}

/// Gives a group `count` members. Measures how the second account is added and removed in turn.
pub async fn members(target: &Target, group: &Group, count: usize) -> anyhow::Result<()> {
    let audience = Audience::log_in(&Target { users: 1, ..target.clone() }).await?;
    let (room, domain) = (group.room(), &target.domain);
    group.create_room(&audience, &["persistentroom", "membersonly"]).await?;
    let change = async |items: String| {
        audience.set(0, (&room, &format!("<query xmlns='{MUC}#admin'>{items}</query>")), 0).await
    };
    for first in (0..count).step_by(MEMBERS_AT_ONCE) {
        let item = |number| format!("<item jid='member{number}@{domain}' affiliation='member'/>");
        change((first..count.min(first + MEMBERS_AT_ONCE)).map(item).collect()).await?;
    }
    let (account, mut figures) = (format!("load{}@{domain}", target.first + 1), Vec::new());
    // the first round is not counted: a server may still be storing the members
    for _ in 0..=group.rounds {
        let (before, begin, mut changes) = (usage(&target.pid), Instant::now(), 0.0);
        while begin.elapsed() < Duration::from_secs(group.seconds) {
            for affiliation in ["member", "none"] {
                change(format!("<item jid='{account}' affiliation='{affiliation}'/>")).await?;
                changes += 1.0;
            }
        }
        figures.push((usage(&target.pid).cpu - before.cpu) * 1e3 / changes);
    }
    let mut report = Report::default();
    report.figures("change_cpu_milliseconds", &figures[1..]);
    report.print(target.json);
    Ok(())
}

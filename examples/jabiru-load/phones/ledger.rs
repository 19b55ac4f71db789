//! Knows which devices must get each message, and counts what is lost, doubled or out of order. No I/O.

use std::collections::HashMap;

use tokio::time::Instant;

use crate::day::OCCUPANTS;
use crate::phones::DEVICES;

/// Begins each id. With the number that follows, an id is as long as a UUID.
const ID_PREFIX: &str = "5eed0000-10ad-4000-8000-";
const ID_DIGITS: usize = 12;

/// Whom a message is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Recipient {
    Account(usize),
    Room(usize),
}

/// A message that was sent.
#[derive(Clone, Copy, Debug)]
pub struct Entry {
    /// The device that has sent it.
    pub sender: usize,
    pub recipient: Recipient,
    /// When a text was due. `None` for a receipt or a marker.
    pub due: Option<Instant>,
}

/// How a message has reached a device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Way {
    Live,
    /// Live, as a carbon copy.
    Carbon,
    /// From an archive, offline storage or the history of a room. The same message may also come live,
    /// before or afterwards.
    CatchingUp,
}

/// Which devices have a message, with a bit for each of its [`Entry::readers`].
#[derive(Debug, Default)]
struct Arrivals {
    any: u32,
    live: u32,
    carbon: u32,
}

#[derive(Debug, Default)]
pub struct Ledger {
    entries: Vec<(Entry, Arrivals)>,
    /// The latest live message of each sender and recipient at each device.
    latest: HashMap<(usize, usize, Recipient), usize>,
    /// The number of deliveries that have not happened yet.
    pub missing: u64,
    pub doubled: u64,
    /// Texts that a device gets after their carbon copies. These do not count as doubled: the server sends
    /// them on purpose if the addressed session ends before the device has acknowledged the carbon copy.
    pub texts_after_carbon: u64,
    pub overtaken: u64,
}

impl Entry {
    /// The devices that must show the message.
    fn readers(&self) -> impl Iterator<Item = usize> + use<> {
        let (first, count, own) = match self.recipient {
            Recipient::Account(account) => (account * DEVICES, DEVICES, Some(self.sender ^ 1)),
            Recipient::Room(room) => (room * OCCUPANTS, OCCUPANTS, None),
        };
        (first..first + count).chain(own)
    }
}

fn id_of(number: usize) -> String {
    format!("{ID_PREFIX}{number:0ID_DIGITS$}")
}

/// The id of the message in a stanza, also if that is a carbon or a result from an archive.
pub fn id_in(stanza: &str) -> Option<&str> {
    let start = memchr::memmem::find(stanza.as_bytes(), ID_PREFIX.as_bytes())?;
    stanza.get(start..start + ID_PREFIX.len() + ID_DIGITS)
}

impl Ledger {
    /// Returns the id for the message.
    pub fn add(&mut self, entry: Entry) -> String {
        self.missing += entry.readers().count() as u64;
        self.entries.push((entry, Arrivals::default()));
        id_of(self.entries.len() - 1)
    }

    /// The deliveries that have not happened yet: the id of the message, the message, and the device.
    pub fn missing_deliveries(&self) -> impl Iterator<Item = (String, Entry, usize)> {
        self.entries.iter().enumerate().flat_map(|(number, (entry, arrivals))| {
            let absent = entry.readers().enumerate().filter(|(at, _)| arrivals.any >> at & 1 == 0);
            absent.map(move |(_, device)| (id_of(number), *entry, device))
        })
    }

    /// Returns the message if it is new to the device.
    pub fn note_arrival(&mut self, id: &str, device: usize, way: Way) -> Option<Entry> {
        let number: usize = id.strip_prefix(ID_PREFIX)?.parse().ok()?;
        let (entry, arrivals) = self.entries.get_mut(number)?;
        let bit = 1_u32 << entry.readers().position(|reader| reader == device)?;
        let has_original = arrivals.live & bit != 0;
        let has_carbon = arrivals.carbon & bit != 0;
        match way {
            Way::Live => {
                if entry.due.is_some() && has_carbon && !has_original {
                    self.texts_after_carbon += 1;
                } else {
                    self.doubled += u64::from(has_original || has_carbon);
                }
                arrivals.live |= bit;
            }
            Way::Carbon => {
                self.doubled += u64::from(has_original || has_carbon);
                arrivals.carbon |= bit;
            }
            Way::CatchingUp => {}
        }
        if arrivals.any & bit != 0 {
            return None;
        }
        arrivals.any |= bit;
        self.missing -= 1;
        if way != Way::CatchingUp {
            let latest = self.latest.entry((device, entry.sender, entry.recipient)).or_default();
            self.overtaken += u64::from(number < *latest);
            *latest = number.max(*latest);
        }
        Some(*entry)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ledger_counts_each_kind_of_fault() {
        let mut ledger = Ledger::default();
        let entry = Entry { sender: 4, recipient: Recipient::Account(0), due: None };
        let [first, second] = [ledger.add(entry), ledger.add(entry)];
        assert_eq!(id_in(&format!("<a id='x'><b id='{second}' of='{first}'/>")), Some(&*second));
        for (id, device, way, is_new) in [
            (&second, 0, Way::Live, true),
            (&first, 0, Way::Live, true),
            (&second, 1, Way::Live, true),
            (&first, 1, Way::CatchingUp, true),
            (&first, 1, Way::Live, false),
            (&first, 5, Way::Live, true),
            (&first, 5, Way::CatchingUp, false),
            (&first, 5, Way::Live, false),
            (&second, 4, Way::CatchingUp, false),
        ] {
            assert_eq!(ledger.note_arrival(id, device, way).is_some(), is_new, "{id} {device}");
        }
        assert_eq!((ledger.missing, ledger.doubled, ledger.overtaken), (1, 1, 1));
        let missing = ledger.missing_deliveries().map(|(id, _, device)| (id, device));
        assert_eq!(Vec::from_iter(missing), [(second, 5)]);
    }

    #[test]
    fn only_a_text_may_follow_its_carbon_copy() {
        let text = Some(Instant::now());
        for (due, ways, expected) in [
            (text, [Way::Carbon, Way::Live], (0, 1)),
            (text, [Way::Live, Way::Carbon], (1, 0)),
            (text, [Way::Carbon, Way::Carbon], (1, 0)),
            (None, [Way::Carbon, Way::Live], (1, 0)),
        ] {
            let mut ledger = Ledger::default();
            let id = ledger.add(Entry { sender: 4, recipient: Recipient::Account(0), due });
            for way in ways {
                ledger.note_arrival(&id, 0, way);
            }
            assert_eq!((ledger.doubled, ledger.texts_after_carbon), expected, "{ways:?}");
        }
    }
}

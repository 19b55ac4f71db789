//! Stanzas that were sent and not acknowledged yet (XEP-0198 §4), and the number of acknowledged
//! ones. Like the peer, this module counts stanzas modulo 2^32, starting when stream management was
//! enabled. It does no I/O and is generic over the type of the stanzas.

use std::collections::VecDeque;

use crate::spares;

/// Stanzas that were sent and that the peer has not acknowledged yet. `I` is the type of a stanza.
#[derive(Debug)]
pub struct AckWindow<I> {
    items: VecDeque<(I, usize)>,
    bytes: usize,
    /// Number of stanzas that the peer has acknowledged since stream management was enabled, modulo
    /// 2^32.
    acknowledged: u32,
}

/// Error: the number in an acknowledgement is impossible. Either it exceeds the number of sent
/// stanzas, or it is lower than in the previous acknowledgement.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the peer acknowledged more stanzas than were sent, or fewer than before")]
pub struct AckTooHigh;

impl<I> Default for AckWindow<I> {
    fn default() -> Self {
        Self { items: VecDeque::new(), bytes: 0, acknowledged: 0 }
    }
}

impl<I> AckWindow<I> {
    /// Creates an empty window for a resumed stream. `acknowledged` is the number of stanzas that
    /// the peer has already acknowledged.
    pub fn resumed(acknowledged: u32) -> Self {
        Self { acknowledged, ..Self::default() }
    }

    /// Number of stanzas that the peer has acknowledged since stream management was enabled, modulo
    /// 2^32.
    pub fn acknowledged(&self) -> u32 {
        self.acknowledged
    }

    /// Number of stanzas sent since stream management was enabled, acknowledged or not, modulo
    /// 2^32.
    pub fn sent_count(&self) -> u32 {
        self.acknowledged.wrapping_add(u32::try_from(self.items.len()).unwrap_or(u32::MAX))
    }

    /// The stanzas that the peer has not acknowledged, in the order in which they were sent.
    pub fn items(&self) -> impl Iterator<Item = &I> {
        self.items.iter().map(|(item, _)| item)
    }

    /// As [`Self::items`], mutable.
    pub fn items_mut(&mut self) -> impl Iterator<Item = &mut I> {
        self.items.iter_mut().map(|(item, _)| item)
    }

    /// Whether `h` is a valid acknowledgement: not lower than the last one, and not higher than the
    /// number of stanzas sent.
    pub fn is_valid_ack(&self, h: u32) -> bool {
        let more = usize::try_from(h.wrapping_sub(self.acknowledged));
        more.is_ok_and(|more| more <= self.items.len())
    }

    /// Adds a stanza that was sent. `bytes` is its length.
    pub fn push(&mut self, item: I, bytes: usize) {
        self.bytes = self.bytes.saturating_add(bytes);
        self.items.push_back((item, bytes));
    }

    /// As [`Self::push`], but an empty window gets the memory of a [spare](spares).
    pub(super) fn push_reusing(&mut self, item: I, bytes: usize)
    where
        I: 'static,
    {
        self.bytes = self.bytes.saturating_add(bytes);
        spares::push_back(&mut self.items, (item, bytes));
    }

    /// Handles an acknowledgement of the first `h` stanzas of the stream. Removes the newly
    /// acknowledged stanzas from the window and returns them.
    ///
    /// # Errors
    /// [`AckTooHigh`].
    pub fn acknowledge(&mut self, h: u32) -> Result<Vec<I>, AckTooHigh>
    where
        I: 'static,
    {
        let mut items = Vec::new();
        self.acknowledge_each(h, |item| items.push(item))?;
        Ok(items)
    }

    /// As [`Self::acknowledge`], but passes each stanza to `take`, and returns their number.
    pub(super) fn acknowledge_each(
        &mut self,
        h: u32,
        mut take: impl FnMut(I),
    ) -> Result<usize, AckTooHigh>
    where
        I: 'static,
    {
        if !self.is_valid_ack(h) {
            return Err(AckTooHigh);
        }
        let count = usize::try_from(h.wrapping_sub(self.acknowledged)).map_err(|_| AckTooHigh)?;
        self.acknowledged = h;
        for (item, length) in self.items.drain(..count) {
            self.bytes = self.bytes.saturating_sub(length);
            take(item);
        }
        // an idle stream needs no memory
        spares::release_if_empty(&mut self.items);
        Ok(count)
    }

    /// Takes all stanzas that the peer has not acknowledged, in the order in which they were sent.
    pub fn take_all(&mut self) -> Vec<I> {
        self.bytes = 0;
        self.items.drain(..).map(|(item, _)| item).collect()
    }

    /// Total length in bytes of the stanzas that the peer has not acknowledged.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether everything is acknowledged.
    pub fn is_empty(&self) -> bool {
        self.items.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn acknowledged_items_are_removed() {
        let mut window = AckWindow::default();
        for item in ["a", "b", "c"] {
            window.push(item, 10);
        }
        assert_eq!(window.acknowledge(2), Ok(vec!["a", "b"]));
        assert_eq!(window.acknowledge(2), Ok(vec![]));
        assert_eq!((window.bytes(), window.is_empty()), (10, false));
        assert_eq!((window.acknowledge(4), window.sent_count()), (Err(AckTooHigh), 3));
        assert_eq!(window.acknowledge(1), Err(AckTooHigh));
        assert_eq!(window.take_all(), ["c"]);
        assert!(window.is_empty() && window.bytes() == 0);
    }

    #[test]
    fn resumed_window_continues_the_count() {
        let mut window = AckWindow::resumed(5);
        for item in ["a", "b", "c"] {
            window.push(item, 10);
        }
        assert_eq!(window.acknowledge(7), Ok(vec!["a", "b"]));
        assert_eq!((window.acknowledged(), window.items().copied().collect()), (7, vec!["c"]));
        assert_eq!(window.acknowledge(4), Err(AckTooHigh));
    }

    #[test]
    fn count_wraps_around() {
        let mut window = AckWindow { acknowledged: u32::MAX, ..AckWindow::default() };
        window.push("a", 1);
        window.push("b", 1);
        assert_eq!(window.acknowledge(0), Ok(vec!["a"]));
        assert_eq!(window.acknowledge(1), Ok(vec!["b"]));
    }
}

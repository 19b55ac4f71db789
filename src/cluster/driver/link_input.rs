//! Reads the frames of a connection to another node, and passes them to the core.
//!
//! A task of the server's runtime reads, because that runtime handles what arrives, and waking a
//! second thread would cost as much as the read. If that runtime is too busy, the cluster thread
//! reads instead, so that the other node does not look silent.

use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::{Buf, BytesMut};
use jabiru_util::{debug, metrics, warn};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, ReadHalf};
use tokio_rustls::TlsStream;

use crate::connection::link_socket::BufferedSocket;
use crate::core::core_events::CoreEvent;
use crate::frame::{FRAME_BYTES_MAX, FrameError, MeshFrame};
use crate::handle::Cluster;
use crate::node::LinkId;
use crate::protocol::Protocol;
use crate::support::moment::Moment;

/// Size of a frame's length prefix, in bytes.
pub(super) const LENGTH_BYTES: usize = 4;

/// A larger buffer is freed as soon as it is empty, instead of being reused.
const BUFFER_BYTES_KEPT: usize = 256 << 10;

/// The cluster thread reads a connection that was not read for this long. This is an unmeasured
/// default, a fifth of the interval of heartbeats.
const NEGLECTED_AFTER: Duration = Duration::from_millis(20);

/// Most reads of the cluster thread from one connection at a time. Each has up to 16 KiB.
const EAGER_READS_MAX: usize = 256;

/// Receiving half of a connection to another node.
pub(crate) struct LinkInput {
    link: LinkId,
    protocol: Protocol,
    /// See [`LinkSocket::is_eager`](crate::connection::link_socket::LinkSocket::is_eager).
    is_eager: Arc<AtomicBool>,
    state: Mutex<InputState>,
}

struct InputState {
    half: ReadHalf<TlsStream<BufferedSocket>>,
    buffer: BytesMut,
    events: Vec<CoreEvent>,
    /// Wakes the reading task.
    waker: Waker,
    read_at: Moment,
    has_ended: bool,
}

/// Why a connection to another node can no longer be read.
#[derive(Debug, thiserror::Error)]
enum LinkReadError {
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("{0}")]
    Frame(#[from] FrameError),
    #[error("closed by the peer")]
    Closed,
}

impl LinkInput {
    pub(crate) fn new(
        (link, protocol): (LinkId, Protocol),
        half: ReadHalf<TlsStream<BufferedSocket>>,
        is_eager: Arc<AtomicBool>,
    ) -> Self {
        let state = Mutex::new(InputState {
            half,
            buffer: BytesMut::new(),
            events: Vec::new(),
            waker: Waker::noop().clone(),
            read_at: Moment::START,
            has_ended: false,
        });
        Self { link, protocol, is_eager, state }
    }

    /// Reads until the connection ends.
    pub(super) async fn read_all(self: Arc<Self>, cluster: Arc<Cluster>) {
        let read = |context: &mut Context<'_>| {
            let mut state = self.state.lock();
            state.waker.clone_from(context.waker());
            self.poll_read(&cluster, &mut state, context)
        };
        while poll_fn(&read).await {
            cluster.events.wait_for_capacity().await;
        }
    }

    /// Reads in the calling thread what the reading task has not read in time.
    pub(super) fn read_if_neglected(&self, cluster: &Arc<Cluster>) {
        let mut state = self.state.lock();
        if cluster.now().since(state.read_at) < NEGLECTED_AFTER {
            return;
        }
        let waker = state.waker.clone();
        let context = &mut Context::from_waker(&waker);
        self.is_eager.store(true, Ordering::Relaxed);
        let reads = (0..EAGER_READS_MAX).take_while(|_| {
            cluster.events.has_capacity()
                && self.poll_read(cluster, &mut state, context) == Poll::Ready(true)
        });
        if reads.count() > 0 {
            // the socket will not report what is left in the buffers above it
            waker.wake_by_ref();
        }
        self.is_eager.store(false, Ordering::Relaxed);
    }

    /// Reads once. The result says whether the connection goes on.
    fn poll_read(
        &self,
        cluster: &Arc<Cluster>,
        state: &mut InputState,
        context: &mut Context<'_>,
    ) -> Poll<bool> {
        if !state.has_ended
            && let Err(reason) = ready!(self.poll_frames(cluster, state, context))
        {
            state.has_ended = true;
            debug!(link = self.link.0, %reason, "connection lost");
            cluster.handle_and_write([CoreEvent::LinkLost { link: self.link }]);
        }
        Poll::Ready(!state.has_ended)
    }

    fn poll_frames(
        &self,
        cluster: &Arc<Cluster>,
        InputState { half, buffer, events, read_at, .. }: &mut InputState,
        context: &mut Context<'_>,
    ) -> Poll<Result<(), LinkReadError>> {
        if buffer.is_empty() && buffer.capacity() > BUFFER_BYTES_KEPT {
            (*buffer, *events) = (BytesMut::new(), Vec::new());
        }
        buffer.reserve(16 << 10);
        if ready!(pin!(half.read_buf(buffer)).poll(context))? == 0 {
            return Poll::Ready(Err(LinkReadError::Closed));
        }
        let link = self.link;
        let result = loop {
            match next_frame(self.protocol, buffer) {
                Ok(Some(frame)) => events.push(CoreEvent::FrameReceived { link, frame }),
                Ok(None) => break Ok(()),
                Err(error) => break Err(error),
            }
        };
        if !buffer.is_empty() {
            events.push(CoreEvent::DataReceived { link });
        }
        *read_at = cluster.now();
        cluster.handle_and_write(events.drain(..));
        if let Err(error) = &result {
            metrics::count(metrics::MESH_REFUSED, "frame");
            warn!(link = link.0, %error, "closed the connection to a node: it sent an invalid frame");
        }
        Poll::Ready(result.map_err(Into::into))
    }
}

/// Removes the first frame from the buffer and decodes it. Returns `Ok(None)` if the frame is not
/// complete yet.
pub(crate) fn next_frame(
    protocol: Protocol,
    buffer: &mut BytesMut,
) -> Result<Option<MeshFrame>, FrameError> {
    let Some(length) = buffer.first_chunk::<LENGTH_BYTES>() else { return Ok(None) };
    let length = u32::from_be_bytes(*length) as usize;
    if length > FRAME_BYTES_MAX {
        return Err(FrameError::TooLong);
    }
    if buffer.len() < LENGTH_BYTES + length {
        return Ok(None);
    }
    buffer.advance(LENGTH_BYTES);
    MeshFrame::decode(protocol, &buffer.split_to(length)).map(Some)
}

//! A node that passes each message to the node of its recipient, acknowledges it (XEP-0198), and does
//! nothing else. It parses no XML, encrypts nothing, and keeps no sessions, so its cost is about the
//! floor for a cluster on this machine.
//!
//! With a file, the acknowledgement waits until two nodes have synced the message, as rarely as a
//! limit of 30 ms allows.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::fs::File;
use std::net::SocketAddr;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use clap::Args;
use jabiru::util::beat::Pace;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Notify;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::task::{LocalSet, spawn_local};

use crate::scan;

/// A connection begins with the number of its client, or with this plus the index of its node.
const NODE_GREETING: u64 = 1 << 32;

/// The kinds of frames between nodes. A number and the length of the body follow.
const MESSAGE: u8 = 0;
const BATCH: u8 = 1;
const STORED: u8 = 2;
const HEADER_BYTES: usize = 1 + 8 + 4;

/// The time between two batches, and between two syncs.
const PERIOD: Duration = Duration::from_millis(20);

/// A client is asked for an acknowledgement after so many messages.
const ACK_EVERY: u32 = 10;

/// The file is overwritten again and again, so that a sync writes no metadata.
const FILE_BYTES: usize = 16 << 20;

/// Options of a bare node.
#[derive(Args, Debug)]
pub struct Options {
    /// The address of each node, in the order of the clients' `--server`. Start them in this order.
    #[arg(long, required = true)]
    node: Vec<SocketAddr>,
    /// The position of this node among them, from 0.
    #[arg(long)]
    index: usize,
    /// Write messages to this new file, and acknowledge them when two nodes have synced them.
    #[arg(long)]
    file: Option<PathBuf>,
}

/// The output of a connection. It has no limit: the load generator reads all the time.
#[derive(Default)]
struct Output {
    bytes: RefCell<Vec<u8>>,
    due: Notify,
    messages: Cell<u32>,
}

/// The index of a node, and the number of one of its batches.
type BatchId = (usize, u64);

/// Answers to clients.
type Acks = Vec<(Rc<Output>, u32)>;

#[derive(Default)]
struct Node {
    index: usize,
    count: usize,
    /// By the greeting of their connection.
    outputs: RefCell<HashMap<u64, Rc<Output>>>,
    disk: Option<Sender<(BatchId, Bytes)>>,
    next_batch: RefCell<(Vec<u8>, Acks)>,
    has_batch: Notify,
    /// For each batch of this node: how many disks have it, and what waits for that.
    unconfirmed: RefCell<HashMap<u64, (usize, Acks)>>,
}

impl Output {
    fn push(&self, bytes: &[u8]) {
        self.bytes.borrow_mut().extend_from_slice(bytes);
        self.due.notify_one();
    }

    fn acknowledge(&self, count: u32) {
        self.push(format!("<a xmlns='urn:xmpp:sm:3' h='{count}'/>").as_bytes());
    }
}

/// Serves clients that run `chat --bare` or `rate --bare`. Returns only after an error.
pub async fn serve(Options { node: addresses, index, file }: Options) -> anyhow::Result<()> {
    anyhow::ensure!(index < addresses.len(), "--index must be less than the number of nodes");
    let (written, mut synced) = unbounded_channel();
    let mut node = Node { index, count: addresses.len(), ..Node::default() };
    if let Some(path) = file {
        let file = File::create_new(path)?;
        // page by page, so that a sync writes single pages
        (0..FILE_BYTES as u64)
            .step_by(4_096)
            .try_for_each(|at| file.write_all_at(&[0; 4_096], at))?;
        file.sync_all()?;
        let (disk, batches) = channel();
        node.disk = Some(disk);
        std::thread::spawn(move || write_batches(&file, &batches, &written));
    }
    let (node, listener) = (Rc::new(node), TcpListener::bind(addresses[index]).await?);
    let run = async {
        for (other, address) in addresses.iter().enumerate().take(index) {
            let mut tcp = TcpStream::connect(address).await?;
            tcp.write_u64(NODE_GREETING + index as u64).await?;
            spawn_local(Rc::clone(&node).run_connection(tcp, Some(NODE_GREETING + other as u64)));
        }
        spawn_local(Rc::clone(&node).send_batches());
        loop {
            tokio::select! {
                accepted = listener.accept() => {
                    spawn_local(Rc::clone(&node).run_connection(accepted?.0, None));
                }
                Some(result) = synced.recv() => result?.into_iter().for_each(|id| node.confirm(id)),
            }
        }
    };
    LocalSet::new().run_until(run).await
}

impl Node {
    /// An error only means that the other side has disconnected.
    async fn run_connection(
        self: Rc<Self>,
        mut tcp: TcpStream,
        greeting: Option<u64>,
    ) -> std::io::Result<()> {
        tcp.set_nodelay(true)?;
        let greeting = match greeting {
            Some(greeting) => greeting,
            None => tcp.read_u64().await?,
        };
        let output = Rc::new(Output::default());
        self.outputs.borrow_mut().insert(greeting, Rc::clone(&output));
        let (mut input, mut writing, mut count) = (BytesMut::new(), Vec::new(), 0);
        match greeting < NODE_GREETING {
            true => tcp.write_all(b"<ready/>").await?,
            false => input.reserve(64 << 10),
        }
        loop {
            input.reserve(8 << 10);
            tokio::select! {
                () = output.due.notified() => {
                    std::mem::swap(&mut writing, &mut output.bytes.borrow_mut());
                    tcp.write_all(&writing).await?;
                    writing.clear();
                }
                read = tcp.read_buf(&mut input) => match (read?, greeting.checked_sub(NODE_GREETING)) {
                    (0, _) => return Ok(()),
                    (_, Some(from)) => self.read_frames(from as usize, &mut input),
                    (_, None) => self.read_stanzas(greeting, &output, &mut input, &mut count),
                },
            }
        }
    }

    fn read_stanzas(&self, from: u64, output: &Rc<Output>, input: &mut BytesMut, count: &mut u32) {
        while let Some((element, end)) = scan::next(input) {
            match element.name {
                b"message" => {
                    *count = count.wrapping_add(1);
                    let to = from ^ 1;
                    match to as usize % self.count {
                        node if node == self.index => self.deliver(to, element.text),
                        node => self.send(node, MESSAGE, to, element.text),
                    }
                    if self.disk.is_some() {
                        self.next_batch.borrow_mut().0.extend_from_slice(element.text);
                    }
                }
                b"r" if self.disk.is_some() => {
                    self.next_batch.borrow_mut().1.push((Rc::clone(output), *count));
                    self.has_batch.notify_one();
                }
                b"r" => output.acknowledge(*count),
                _ => {}
            }
            input.advance(end);
        }
    }

    fn read_frames(&self, from: usize, input: &mut BytesMut) {
        while let Some(mut header) = input.get(..HEADER_BYTES) {
            let (kind, number, length) = (header.get_u8(), header.get_u64(), header.get_u32());
            let end = HEADER_BYTES + length as usize;
            let Some(body) = input.get(HEADER_BYTES..end) else { return };
            match kind {
                MESSAGE => self.deliver(number, body),
                BATCH => self.store((from, number), Bytes::copy_from_slice(body)),
                _ => self.confirm((self.index, number)),
            }
            input.advance(end);
        }
    }

    fn deliver(&self, to: u64, message: &[u8]) {
        let Some(output) = self.outputs.borrow().get(&to).cloned() else { return };
        output.push(message);
        output.messages.update(|count| count.wrapping_add(1));
        if output.messages.get().is_multiple_of(ACK_EVERY) {
            output.push(b"<r xmlns='urn:xmpp:sm:3'/>");
        }
    }

    fn send(&self, to: usize, kind: u8, number: u64, body: &[u8]) {
        let outputs = self.outputs.borrow();
        let Some(output) = outputs.get(&(NODE_GREETING + to as u64)) else { return };
        {
            let mut bytes = output.bytes.borrow_mut();
            bytes.put_u8(kind);
            bytes.put_u64(number);
            bytes.put_u32(body.len() as u32);
        }
        output.push(body);
    }

    async fn send_batches(self: Rc<Self>) {
        let mut pace = Pace::behind_beat(Duration::ZERO, PERIOD);
        for number in 0..=u64::MAX {
            while self.next_batch.borrow().1.is_empty() {
                self.has_batch.notified().await;
            }
            pace.wait().await;
            let (batch, acks) = self.next_batch.take();
            self.unconfirmed.borrow_mut().insert(number, (0, acks));
            self.send((self.index + 1) % self.count, BATCH, number, &batch);
            self.store((self.index, number), batch.into());
        }
    }

    fn store(&self, id: BatchId, batch: Bytes) {
        // fails only after an error of the disk, which ends the program
        let _ = self.disk.as_ref().map(|disk| disk.send((id, batch)));
    }

    /// Notes that one more disk has a batch.
    fn confirm(&self, (node, number): BatchId) {
        if node != self.index {
            return self.send(node, STORED, number, &[]);
        }
        let mut unconfirmed = self.unconfirmed.borrow_mut();
        let Some((disks, acks)) = unconfirmed.get_mut(&number) else { return };
        *disks += 1;
        if *disks >= self.count.min(2) {
            acks.iter().for_each(|(output, count)| output.acknowledge(*count));
            unconfirmed.remove(&number);
        }
    }
}

/// Writes and syncs the batches of each period together.
fn write_batches(
    file: &File,
    batches: &Receiver<(BatchId, Bytes)>,
    written: &UnboundedSender<std::io::Result<Vec<BatchId>>>,
) {
    let mut syncs = Pace::behind_beat(Duration::from_millis(2), PERIOD);
    let (mut offset, mut bytes) = (0, Vec::new());
    while let Ok(first) = batches.recv() {
        std::thread::sleep(syncs.pause());
        bytes.clear();
        let all = [first].into_iter().chain(batches.try_iter());
        let ids = all.inspect(|(_, batch)| bytes.extend_from_slice(batch)).map(|(id, _)| id);
        let ids: Vec<BatchId> = ids.collect();
        let result = file.write_all_at(&bytes, offset as u64).and_then(|()| file.sync_data());
        offset = (offset + bytes.len()) % FILE_BYTES;
        if written.send(result.map(|()| ids)).is_err() {
            return;
        }
    }
}

//! Makes concurrently written objects appear in order.
//!
//! To every reader, WAL after a missing chunk means that the chunk is lost. A write that follows
//! another therefore transfers its content at once, but delays the step that creates the object: a
//! request holds back its last byte, and a file keeps its temporary name. If the earlier write
//! fails or the process dies, the later object never exists.

use tokio::sync::watch;

/// Hands out the positions of a sequence of writes.
#[derive(Debug, Default)]
pub(crate) struct WriteSequence {
    last: Option<watch::Receiver<WriteProgress>>,
}

#[derive(Debug, Default)]
struct WriteProgress {
    /// Indexes of the repositories that have the object.
    stored_in: Vec<usize>,
    is_complete: bool,
}

/// One write's position in a [`WriteSequence`]. Dropping it cancels the writes that wait for it.
/// The default is a write that waits for no other.
#[derive(Debug, Default)]
pub(crate) struct WriteTicket {
    previous: Option<watch::Receiver<WriteProgress>>,
    progress: watch::Sender<WriteProgress>,
}

/// Opens when an object may appear in one repository.
#[derive(Debug, Clone)]
pub(crate) struct WriteGate {
    previous: Option<watch::Receiver<WriteProgress>>,
    repository: usize,
}

/// A write was canceled because the one before it did not complete.
#[derive(Debug, thiserror::Error)]
#[error("the preceding object was not written")]
pub(crate) struct WriteCanceled;

impl WriteSequence {
    pub fn next_ticket(&mut self) -> WriteTicket {
        let (progress, receiver) = watch::channel(WriteProgress::default());
        WriteTicket { previous: self.last.replace(receiver), progress }
    }
}

impl WriteTicket {
    pub(super) fn gate(&self, repository: usize) -> WriteGate {
        WriteGate { previous: self.previous.clone(), repository }
    }

    /// Lets the next write proceed in this repository, so that a slower one does not set the pace.
    pub(super) fn mark_stored(&self, repository: usize) {
        self.progress.send_modify(|progress| progress.stored_in.push(repository));
    }

    /// Lets the next write proceed in all repositories.
    pub fn complete(self) {
        self.progress.send_modify(|progress| progress.is_complete = true);
    }
}

impl WriteGate {
    fn admits(&self, previous: &WriteProgress) -> bool {
        previous.is_complete || previous.stored_in.contains(&self.repository)
    }

    pub fn is_open(&self) -> bool {
        self.previous.as_ref().is_none_or(|previous| self.admits(&previous.borrow()))
    }

    /// Waits until the gate opens. The timeouts of the earlier writes bound the wait.
    pub async fn opened(&self) -> Result<(), WriteCanceled> {
        let Some(mut previous) = self.previous.clone() else { return Ok(()) };
        let opened = previous.wait_for(|previous| self.admits(previous)).await;
        opened.map(drop).map_err(|_| WriteCanceled)
    }
}

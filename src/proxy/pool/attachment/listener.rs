//! Moves a pooled client with `LISTEN` channels to the next primary.

use super::failure::cannot_migrate;
use super::{Attachment, AttachmentEnd};
use crate::pool::internal::Error;
use crate::recovery::{DeliveryMark, InterruptedSession, NOTIFICATION_GAP};

impl Attachment<'_> {
    pub(super) async fn take_delivery_mark(&mut self) -> Result<(), AttachmentEnd> {
        let mark = match self.query_once(&format!("SELECT {}", DeliveryMark::EXPRESSION)).await {
            Ok(results) => results.value(0, 0).and_then(DeliveryMark::parse),
            Err(Error::Statement(_)) => None,
            Err(error) => return Err(self.on_internal_error(error).await),
        };
        self.client.open.control.status.marked(true);
        if let Some(mark) = mark {
            self.client.session.delivery_mark = Some(Box::new((self.as_lost(), mark)));
        }
        Ok(())
    }

    /// Ends a session that listens on a new connection, unless it has every notification.
    pub(super) async fn exclude_notification_gap(&mut self) -> Result<(), AttachmentEnd> {
        let is_complete = match self.client.session.delivery_mark.take().as_deref() {
            // Resuming a lost transaction discards the notifications that arrive meanwhile.
            _ if self.client.resume.is_some() => false,
            Some((server, mark)) if server.epoch < self.server.epoch => {
                let (startup, guard) = (&*self.server.class.start, &self.client.guard);
                InterruptedSession { port: self.port, server, startup, guard }
                    .has_missed_nothing(mark)
                    .await
            }
            _ => false,
        };
        self.client.open.control.status.marked(false);
        if is_complete { Ok(()) } else { Err(cannot_migrate(NOTIFICATION_GAP)) }
    }
}

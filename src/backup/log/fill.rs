//! Backfills gaps in the WAL archive. A member releases its WAL only after it has seen it in the
//! repositories.
//!
//! A primary that was re-cloned or rewound while the repositories were unreachable lacks the same
//! WAL as they do, and continues archiving after a gap. The other members have retained that WAL
//! and upload it.

use std::ops::Range;

use quorate_domain::lineage::Entry;
use quorate_types::{Lsn, Timeline};
use tracing::{info, warn};

use super::piece::{FOLDER_BYTES, SLICE_BYTES, above, below, folder, reaches};
use super::{Shipper, Source};
use crate::mutant::{Mutant, without};
use crate::{Error, Seal, Sites};

/// An LSN in the WAL that leads to a timeline.
pub type Mark = (Timeline, Lsn);

/// Uploads the WAL that the repositories lack between `seen`, their end at the last check, and
/// `reached`, their end now. The WAL in `source` is final up to `own`. Returns whether the member
/// may release all WAL before `reached`: not while it has yet to receive what they lack.
///
/// # Errors
/// A repository fails, or the directory cannot be read.
pub async fn fill(
    (sites, seal): (&Sites, &Seal),
    source: &Source,
    own: Option<Mark>,
    seen: Option<Mark>,
    reached: Mark,
) -> Result<bool, Error> {
    if seen == Some(reached) || without(Mutant::HolesNotFilled) {
        return Ok(true);
    }
    let (sites, bytes) = (sites.available(), source.segment_bytes);
    let history = super::ancestry(&sites, reached.0).await?;
    let seen = seen.map_or(Lsn(0), |(timeline, until)| history.common(timeline, Lsn(0)).min(until));
    let oldest = source.segments().await?.iter().map(|segment| segment.start(bytes)).min();
    let from = below(seen, bytes).max(oldest.unwrap_or(reached.1));
    let own = own.filter(|own| own.0 == reached.0).map_or(Lsn(0), |own| own.1);
    // A recovery reads the segment in which a timeline begins from that timeline.
    let lineage = history.lineage().0;
    let ends = lineage.iter().skip(1).map(|next| below(next.start, bytes)).chain([reached.1]);
    let part = |(entry, end): (&Entry, Lsn)| {
        (entry.epoch.timeline(), below(entry.start, bytes).max(from)..end)
    };
    let parts: Vec<_> = lineage.iter().zip(ends).map(part).collect();
    let mut is_whole = true;
    for (timeline, log) in parts {
        for hole in holes(&sites, timeline, log).await? {
            if hole.end > own && !without(Mutant::FilledAhead) {
                return Ok(false);
            }
            let shipper = Shipper::new(sites.clone(), seal.clone(), source.clone(), timeline);
            let (mut at, mut sent) = (hole.start, 0);
            while at < hole.end {
                let to = above(at, bytes.min(SLICE_BYTES)).min(hole.end);
                match shipper.send(at, to).await {
                    // An unreadable old file must not block the rest, and may be readable later.
                    Err(Error::Refused(why)) => {
                        warn!(%timeline, %at, why, "a hole at the sites stays");
                        is_whole = false;
                    }
                    piece => sent += piece?.map_or(0, |piece| piece.bytes()),
                }
                at = to;
            }
            info!(%timeline, from = %hole.start, to = %hole.end, sent, "the sites got what is here of the log that they lacked");
        }
    }
    Ok(is_whole)
}

/// Finds the parts of a WAL range that the repositories lack.
async fn holes(
    sites: &Sites,
    timeline: Timeline,
    log: Range<Lsn>,
) -> Result<Vec<Range<Lsn>>, Error> {
    let (mut holes, mut at) = (Vec::new(), log.start);
    while at < log.end {
        let end = above(at, FOLDER_BYTES).min(log.end);
        let pieces = super::pieces(sites, &folder(timeline, at)).await?;
        while let from = reaches(&pieces, at)
            && from < end
        {
            let next = pieces.iter().map(|piece| piece.from).filter(|next| *next > from);
            at = next.fold(end, Lsn::min);
            holes.push(from..at);
        }
        at = end;
    }
    Ok(holes)
}

/*
 * The setting quorate_pool.catalog_stamp: a hash of the physical state of the
 * catalogs through which a read can reach code. See recovery/code_version.rs.
 *
 * An object that was created and dropped again is invisible to SQL, but its row
 * keeps a line pointer until VACUUM frees that. VACUUM then marks the page as
 * all-visible, which advances the LSN of the visibility map, unless a newer row
 * version remains on the page. All of this is WAL-logged, so a promoted standby
 * has the same stamp. Heap page LSNs would not do: hint bits advance them.
 */
#include "postgres.h"

#include "access/genam.h"
#include "access/heapam.h"
#include "access/htup_details.h"
#include "access/visibilitymap.h"
#include "access/xlog.h"
#include "catalog/pg_amproc.h"
#include "catalog/pg_cast.h"
#include "catalog/pg_constraint.h"
#include "catalog/pg_foreign_table.h"
#include "catalog/pg_inherits.h"
#include "catalog/pg_operator.h"
#include "catalog/pg_policy.h"
#include "catalog/pg_proc.h"
#include "catalog/pg_rewrite.h"
#include "common/hashfn.h"
#include "miscadmin.h"
#include "storage/bufmgr.h"
#include "storage/procarray.h"
#include "utils/guc.h"
#include "utils/rel.h"
#include "utils/snapmgr.h"

#include "quorate_pool.h"

typedef struct
{
	uint64		hash;
	/* Whether a row is so new that a later change could leave no trace. */
	bool		is_unsettled;
} Stamp;

static void
add(Stamp *stamp, uint64 value)
{
	stamp->hash = hash_bytes_extended((const unsigned char *) &value, sizeof(value), stamp->hash);
}

static void
add_lsn(Stamp *stamp, Buffer buffer)
{
	LockBuffer(buffer, BUFFER_LOCK_SHARE);
	add(stamp, BufferGetLSNAtomic(buffer));
	LockBuffer(buffer, BUFFER_LOCK_UNLOCK);
}

/*
 * A row of a running transaction could be committed and dropped unnoticed. A
 * row beyond VACUUM's horizon lets it free line pointers without a trace.
 */
static void
add_page(Stamp *stamp, Page page, TransactionId horizon)
{
	TransactionId newest = InvalidTransactionId;
	TransactionId limit = GetActiveSnapshot()->xmin;

	for (OffsetNumber at = FirstOffsetNumber; at <= PageGetMaxOffsetNumber(page); at++)
	{
		ItemId		item = PageGetItemId(page, at);
		HeapTupleHeader row;

		add(stamp, item->lp_flags);
		if (ItemIdIsDead(item))
			limit = horizon;
		if (!ItemIdIsNormal(item))
			continue;
		row = (HeapTupleHeader) PageGetItem(page, item);
		add(stamp, (uint64) HeapTupleHeaderGetRawXmin(row) << 32 | HeapTupleHeaderGetRawXmax(row));
		if (TransactionIdFollows(HeapTupleHeaderGetXmin(row), newest))
			newest = HeapTupleHeaderGetXmin(row);
		if (!(row->t_infomask & HEAP_XMAX_IS_MULTI) &&
			TransactionIdFollows(HeapTupleHeaderGetRawXmax(row), newest))
			newest = HeapTupleHeaderGetRawXmax(row);
	}
	stamp->is_unsettled |= TransactionIdFollowsOrEquals(newest, limit);
}

/* Returns whether the catalog has any page. */
static bool
add_catalog(Stamp *stamp, Oid id)
{
	Relation	catalog = table_open(id, AccessShareLock);
	BlockNumber pages = RelationGetNumberOfBlocks(catalog);
	List	   *indexes = RelationGetIndexList(catalog);
	Relation	index = index_open(linitial_oid(indexes), AccessShareLock);
	Buffer		map = InvalidBuffer;
#if PG_VERSION_NUM >= 140000
	TransactionId horizon = GetOldestNonRemovableTransactionId(catalog);
#else
	TransactionId horizon = GetOldestXmin(catalog, PROCARRAY_FLAGS_VACUUM);
#endif

	/* VACUUM FULL writes a new file. */
#if PG_VERSION_NUM >= 160000
	add(stamp, catalog->rd_locator.relNumber);
	add(stamp, index->rd_locator.relNumber);
#else
	add(stamp, catalog->rd_node.relNode);
	add(stamp, index->rd_node.relNode);
#endif
	for (BlockNumber number = 0; number < pages; number++)
	{
		Buffer		buffer = ReadBuffer(catalog, number);

		CHECK_FOR_INTERRUPTS();
		/* Otherwise the next query would do this, and change the stamp. */
		heap_page_prune_opt(catalog, buffer);
		LockBuffer(buffer, BUFFER_LOCK_SHARE);
		add_page(stamp, BufferGetPage(buffer), horizon);
		UnlockReleaseBuffer(buffer);
	}
	for (BlockNumber number = 0; number < pages; number++)
	{
		visibilitymap_get_status(catalog, number, &map);
		if (BufferIsValid(map))
			add_lsn(stamp, map);
	}
	if (BufferIsValid(map))
		ReleaseBuffer(map);
	/* VACUUM removes the map along with the last page, but never shrinks an index. */
	for (BlockNumber number = 0; pages == 0 && number < RelationGetNumberOfBlocks(index); number++)
	{
		Buffer		buffer = ReadBuffer(index, number);

		add_lsn(stamp, buffer);
		ReleaseBuffer(buffer);
	}
	index_close(index, AccessShareLock);
	table_close(catalog, AccessShareLock);
	return pages > 0;
}

/* Empty if there is no stamp. It belongs to the snapshot of the calling query. */
static const char *
show_stamp(void)
{
	static const Oid catalogs[] = {
		ProcedureRelationId, RewriteRelationId, OperatorRelationId, CastRelationId,
		PolicyRelationId, ConstraintRelationId, AccessMethodProcedureRelationId,
	};
	Stamp		stamp = {0};

	if (!ActiveSnapshotSet() || RecoveryInProgress())
		return "";
	for (size_t i = 0; i < lengthof(catalogs); i++)
		add_catalog(&stamp, catalogs[i]);
	if (add_catalog(&stamp, ForeignTableRelationId))
		add_catalog(&stamp, InheritsRelationId);
	return stamp.is_unsettled ? "" : psprintf(UINT64_FORMAT, stamp.hash);
}

void
define_catalog_stamp(void)
{
	static char *unused;

	DefineCustomStringVariable("quorate_pool.catalog_stamp", "Changes whenever stored code does.", NULL,
							   &unused, "", PGC_INTERNAL, GUC_NO_SHOW_ALL | GUC_NOT_IN_SAMPLE,
							   NULL, NULL, show_stamp);
}

/*
 * Counts the changes to the catalogs that this backend has been told of.
 *
 * An invalidation does not say what has changed, or whose temporary table it
 * concerns. Such tables, VACUUM and ANALYZE are routine, so the invalidations
 * are kept, and told apart from DDL later by the objects that they name.
 */
#include "postgres.h"

#include "access/genam.h"
#include "access/htup_details.h"
#include "access/table.h"
#include "catalog/indexing.h"
#include "catalog/namespace.h"
#include "catalog/pg_class.h"
#include "catalog/pg_type.h"
#include "utils/fmgroids.h"
#include "utils/inval.h"
#include "utils/memutils.h"
#include "utils/syscache.h"

#include "quorate_pool.h"

/* The OIDs or hashes in the invalidations that have not been examined. */
typedef struct
{
	size_t		count;
	uint32		items[4096];
} Pending;

static Pending relations;
static Pending types;
static Pending columns;
static bool has_lost_columns;

static uint64 catalog_changes = 1;
static uint64 schema_changes;
/* The session's temporary tables that have the name of another table or type. */
static List *hiding_tables;

static bool
contains(const Pending *pending, uint32 item, size_t latest)
{
	for (size_t i = pending->count - Min(latest, pending->count); i < pending->count; i++)
	{
		if (pending->items[i] == item)
			return true;
	}
	return false;
}

/* Fails if there is no room, or for zero, which stands for the whole cache. */
static bool
add(Pending *pending, uint32 item)
{
	if (item == 0 || pending->count == lengthof(pending->items))
		return false;
	/* A transaction repeats an invalidation for each of its steps. */
	if (!contains(pending, item, 32))
		pending->items[pending->count++] = item;
	return true;
}

/* Copies the fixed part of a row, if it exists. The system cache would keep an entry for every dropped object. */
static bool
read_row(Oid catalog_id, Oid index, Oid id, void *copy, size_t size)
{
	Relation	catalog = table_open(catalog_id, AccessShareLock);
	ScanKeyData key;
	SysScanDesc scan;
	HeapTuple	row;

	ScanKeyInit(&key, 1, BTEqualStrategyNumber, F_OIDEQ, ObjectIdGetDatum(id));
	scan = systable_beginscan(catalog, index, true, NULL, 1, &key);
	row = systable_getnext(scan);
	if (row)
		memcpy(copy, GETSTRUCT(row), size);
	systable_endscan(scan);
	table_close(catalog, AccessShareLock);
	return row != NULL;
}

/* The inverse of murmurhash32(), with which the system cache hashes an OID. */
static Oid
oid_of_hash(uint32 hash)
{
	hash = (hash ^ hash >> 16) * 0x7ed1b41d;
	hash = (hash ^ hash >> 13 ^ hash >> 26) * 0xa5cb9243;
	return hash ^ hash >> 16;
}

/* Every table has a type. One that was only dropped leaves errors either way. */
static bool
is_permanent_type(uint32 hash)
{
	Oid			id = oid_of_hash(hash);
	FormData_pg_type type;

	if (GetSysCacheHashValue1(TYPEOID, ObjectIdGetDatum(id)) != hash)
		return true;
	return read_row(TypeRelationId, TypeOidIndexId, id, &type, offsetof(FormData_pg_type, typowner)) &&
		!isAnyTempNamespace(type.typnamespace);
}

static bool
has_changed_column(Form_pg_class table)
{
	for (int number = 1; number <= table->relnatts; number++)
	{
		uint32		hash = GetSysCacheHashValue2(ATTNUM, ObjectIdGetDatum(table->oid), Int16GetDatum(number));

		if (has_lost_columns || contains(&columns, hash, SIZE_MAX))
			return true;
	}
	return false;
}

static bool
hides_name(Form_pg_class table)
{
	const char *name = NameStr(table->relname);
	List	   *path = fetch_search_path(true);
	bool		hides = false;
	ListCell   *cell;

	foreach(cell, path)
	{
		Datum		schema = ObjectIdGetDatum(lfirst_oid(cell));

		hides |= lfirst_oid(cell) != table->relnamespace &&
			(SearchSysCacheExists2(RELNAMENSP, CStringGetDatum(name), schema) ||
			 SearchSysCacheExists2(TYPENAMENSP, CStringGetDatum(name), schema));
	}
	list_free(path);
	return hides;
}

/* Whether a plan may now refer to the wrong table, or to its old columns. */
static bool
examine_relation(Oid id)
{
	FormData_pg_class table;
	bool		exists = read_row(RelationRelationId, ClassOidIndexId, id, &table, CLASS_TUPLE_SIZE);
	bool		hides;
	MemoryContext caller;

	if (exists && table.relpersistence != RELPERSISTENCE_TEMP)
		return OidIsValid(table.reltype) && has_changed_column(&table);
	hides = exists && isTempNamespace(table.relnamespace) && hides_name(&table);
	if (hides == list_member_oid(hiding_tables, id))
		return hides && has_changed_column(&table);
	caller = MemoryContextSwitchTo(TopMemoryContext);
	hiding_tables = hides ? lappend_oid(hiding_tables, id) : list_delete_oid(hiding_tables, id);
	MemoryContextSwitchTo(caller);
	return true;
}

/* Any change that can affect what a name stands for, or who may use a schema. */
uint64
count_catalog_changes(void)
{
	return catalog_changes;
}

/* DDL on permanent tables, types and collations, and the session's tables that hide a name. */
uint64
count_schema_changes(void)
{
	if (relations.count == 0 && types.count == 0)
		return schema_changes;

	/* Each lookup can add further invalidations. */
	while (relations.count > 0)
	{
		size_t		last = relations.count - 1;

		schema_changes += examine_relation(relations.items[last]);
		relations.items[last] = relations.items[--relations.count];
	}
	columns.count = 0;
	has_lost_columns = false;
	for (size_t i = 0; i < types.count; i++)
	{
		if (is_permanent_type(types.items[i]))
		{
			schema_changes++;
			break;
		}
	}
	types.count = 0;
	return schema_changes;
}

static void
on_relation_change(Datum argument, Oid relation)
{
	catalog_changes++;
	schema_changes += !add(&relations, relation);
}

static void
on_row_change(Datum argument, int cache, uint32 hash)
{
	catalog_changes++;
	if (cache == TYPEOID)
		schema_changes += !add(&types, hash);
	else if (cache == ATTNUM)
		has_lost_columns |= !add(&columns, hash);
	else if (cache == ENUMOID || cache == COLLOID)
		schema_changes++;
}

void
watch_catalogs(void)
{
	static const int caches[] = {
		PROCOID, TYPEOID, ATTNUM, ENUMOID, COLLOID, NAMESPACEOID, AUTHOID, AUTHMEMROLEMEM,
	};

	for (size_t i = 0; i < lengthof(caches); i++)
		CacheRegisterSyscacheCallback(caches[i], on_row_change, 0);
	CacheRegisterRelcacheCallback(on_relation_change, 0);
}

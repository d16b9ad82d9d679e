/*
 * Has PL/pgSQL compile a function again if a new backend would compile it
 * differently, so that no client gets the types or constants of another.
 *
 * PL/pgSQL looks up the types of variables at a backend's first call, and its
 * plans keep constants as they were parsed. It starts over only if the row in
 * pg_proc has changed, which it tells by the xmin that it has saved. Before
 * each call, this compares what the compiler depends on with the previous
 * call, and clears that xmin if there is a difference.
 *
 * A transaction keeps the memory of every compilation, so it gets at most two
 * per function: one to replace what other clients have left, and one to return
 * to the state of its own first call, which a direct connection would keep.
 */
#include "postgres.h"

#include "access/htup_details.h"
#include "access/xact.h"
#include "catalog/namespace.h"
#include "catalog/pg_language.h"
#include "catalog/pg_proc.h"
#include "catalog/pg_type.h"
#include "common/hashfn.h"
#include "miscadmin.h"
#include "parser/parser.h"
#include "plpgsql.h"
#include "utils/builtins.h"
#include "utils/memutils.h"
#include "utils/syscache.h"

#include "quorate_pool.h"

#if PG_VERSION_NUM >= 180000
#define CACHE_ENTRY(compiled) (&(compiled)->cfunc)
#else
#define CACHE_ENTRY(compiled) (compiled)
#endif
#if PG_VERSION_NUM < 170000
#define SearchPathMatcher OverrideSearchPath
#define GetSearchPathMatcher GetOverrideSearchPath
#define SearchPathMatchesCurrentEnvironment OverrideSearchPathMatchesCurrent
#endif
#if PG_VERSION_NUM < 140000
#define EVENT_TRIGGEROID EVTTRIGGEROID
#endif

typedef struct
{
	/* The key. */
	Oid			id;

	/* The version of the row in pg_proc, and the names that it declares. */
	uint64		version;
	List	   *names;

	/* The result of hash_declared_objects(), and the state for which it holds. */
	uint64		objects;
	uint64		catalog_changes;
	Oid			user;
	SearchPathMatcher *path;

	/* PL/pgSQL compiles it for each trigger, collation and set of argument types. */
	List	   *instances;
	/* A hash of everything that the instances depend on. */
	uint64		inputs;
	/* Whether some of them may have had other inputs. */
	bool		is_mixed;
	/* The transaction that has last invalidated them. */
	uint64		invalidated_in;

	/* The transaction of the latest call, and the inputs of its first call. */
	uint64		called_in;
	uint64		first_inputs;
	int			active_calls;
} Function;

typedef struct
{
	/* The key. PL/pgSQL reuses these structs, but never frees one. */
	PLpgSQL_function *compiled;
	uint64		row_types;
} Instance;

/* These include AFFECT_PARSING and AFFECT_PARSING_REPORTED of sql/setting_names.rs. */
static const char *const parser_setting_names[] = {
	"array_nulls", "backslash_quote", "DateStyle", "IntervalStyle", "lc_monetary",
	"plpgsql.print_strict_params", "plpgsql.variable_conflict", "standard_conforming_strings",
	"TimeZone", "timezone_abbreviations", "transform_null_equals", "xmloption",
};
static struct config_generic *parser_settings[lengthof(parser_setting_names)];

static HTAB *functions;
/* All instances of "functions". */
static HTAB *valid_instances;
static uint64 transaction = 1;
/* The sum over all functions. */
static int	active_calls;
static Oid	created_function;

static PGFunction call_handler;
static PGFunction validator;
static PLpgSQL_function *(*compile) (FunctionCallInfo call, bool is_validator);

uint64
hash_parser_settings(void)
{
	uint64		hash = 0;

	for (size_t i = 0; i < lengthof(parser_settings); i++)
	{
		struct config_generic *setting = parser_settings[i];

		if (setting->vartype == PGC_STRING)
		{
			const char *text = *((struct config_string *) setting)->variable;

			hash = hash_bytes_extended((const unsigned char *) text, strlen(text), hash + 1);
		}
		else if (setting->vartype == PGC_ENUM)
			hash = hash * 31 + *((struct config_enum *) setting)->variable;
		else
			hash = hash * 31 + *((struct config_bool *) setting)->variable;
	}
	return hash;
}

static void
read_declarations(Function *function)
{
	HeapTuple	row = SearchSysCache1(PROCOID, ObjectIdGetDatum(function->id));
	uint64		version;

	if (!HeapTupleIsValid(row))
		return;
	version = hash_bytes_extended((const unsigned char *) &row->t_self, sizeof(row->t_self),
								  HeapTupleHeaderGetRawXmin(row->t_data));
	/* This setting decides where a string ends. */
	version += standard_conforming_strings;
	if (version != function->version)
	{
		List	   *names = list_declared_names(read_source(row));

		list_free_deep(function->names);
		function->names = names;
		function->version = version;
	}
	ReleaseSysCache(row);
}

static void
look_up_objects(Function *function)
{
	/* A lookup can process further invalidations. */
	uint64		changes = count_catalog_changes();
	/* The caller's context may last as long as its query. */
	MemoryContext scratch = AllocSetContextCreate(CurrentMemoryContext, "quorate_pool", ALLOCSET_DEFAULT_SIZES);
	MemoryContext caller = MemoryContextSwitchTo(scratch);
	SearchPathMatcher *old_path = function->path;

	function->catalog_changes = 0;
	read_declarations(function);
	function->path = GetSearchPathMatcher(TopMemoryContext);
	if (old_path)
	{
		list_free(old_path->schemas);
		pfree(old_path);
	}
	function->objects = hash_declared_objects(function->names);
	function->user = GetUserId();
	function->catalog_changes = changes;
	MemoryContextSwitchTo(caller);
	MemoryContextDelete(scratch);
}

static bool
has_current_objects(Function *function)
{
	return function->catalog_changes == count_catalog_changes() &&
		(function->names == NIL ||
		 (function->user == GetUserId() && SearchPathMatchesCurrentEnvironment(function->path)));
}

/* Skips the running instances, because PL/pgSQL would never free their memory. */
static void
invalidate_instances(Function *function)
{
	for (int i = list_length(function->instances) - 1; i >= 0; i--)
	{
		PLpgSQL_function *instance = list_nth(function->instances, i);

		if (CACHE_ENTRY(instance)->use_count > 0)
			continue;
		CACHE_ENTRY(instance)->fn_xmin = InvalidTransactionId;
		hash_search(valid_instances, &instance, HASH_REMOVE, NULL);
		function->instances = list_delete_nth_cell(function->instances, i);
	}
	function->is_mixed = function->active_calls > 0;
	function->invalidated_in = transaction;
}

static Function *
find_function(Oid id)
{
	bool		is_known;
	Function   *function = hash_search(functions, &id, HASH_ENTER, &is_known);

	if (!is_known)
		*function = (Function) {.id = id};
	return function;
}

static void
check_inputs(Function *function)
{
	uint64		inputs = count_schema_changes();
	bool		differs;

	if (!has_current_objects(function))
		look_up_objects(function);
	inputs = hash_combine64(hash_combine64(inputs, function->version), function->objects);
	inputs = hash_combine64(inputs, hash_parser_settings());
	if (function->called_in != transaction)
	{
		function->called_in = transaction;
		function->first_inputs = inputs;
	}
	differs = inputs != function->inputs;
	if (function->invalidated_in == transaction ? differs && inputs == function->first_inputs :
		differs || function->is_mixed)
	{
		invalidate_instances(function);
		function->inputs = inputs;
	}
	else
		function->is_mixed |= differs;
}

/* Runs after the function's SET clauses and its owner's role have taken effect. */
void
begin_call(FmgrInfo *call)
{
	Function   *function;

	if (call->fn_addr == validator && OidIsValid(created_function))
		invalidate_instances(find_function(created_function));
	if (call->fn_addr != call_handler)
		return;
	function = find_function(call->fn_oid);
	check_inputs(function);

	/* If another caller has failed to compile it again, the instance looks valid but is incomplete. */
	if (call->fn_extra && !hash_search(valid_instances, &call->fn_extra, HASH_FIND, NULL))
		call->fn_extra = NULL;
	function->active_calls++;
	active_calls++;
}

bool
is_in_plpgsql_call(void)
{
	return active_calls > 0;
}

/* PL/pgSQL looks a row type up again after an invalidation, under whatever path the body has set by then. */
static uint64
hash_row_types(const PLpgSQL_function *compiled)
{
	uint64		hash = 0;

	for (int i = 0; i < compiled->ndatums; i++)
	{
		const PLpgSQL_rec *record = (PLpgSQL_rec *) compiled->datums[i];

		if (record->dtype == PLPGSQL_DTYPE_REC && record->datatype)
			hash = hash_combine64(hash, record->datatype->typoid);
	}
	return hash;
}

static void
note_instance(Function *function, PLpgSQL_function *compiled)
{
	Instance   *instance = hash_search(valid_instances, &compiled, HASH_FIND, NULL);

	if (instance == NULL)
	{
		MemoryContext caller = MemoryContextSwitchTo(TopMemoryContext);

		function->instances = lappend(function->instances, compiled);
		MemoryContextSwitchTo(caller);
		instance = hash_search(valid_instances, &compiled, HASH_ENTER, NULL);
		instance->row_types = hash_row_types(compiled);
	}
	else if (function->names != NIL)
		function->is_mixed |= instance->row_types != hash_row_types(compiled);
}

static Oid
language_validator(Oid language)
{
	return GetSysCacheOid1(LANGOID, Anum_pg_language_lanvalidator, ObjectIdGetDatum(language));
}

/* CREATE FUNCTION leaves an instance that no call has revealed. The same request finds it in the cache. */
static void
add_validated_instance(Oid id, Oid validator_id)
{
	LOCAL_FCINFO(call, 0);
	FmgrInfo	info = {.fn_oid = id, .fn_mcxt = CurrentMemoryContext};
	EventTriggerData event = {.type = T_EventTriggerData};
	HeapTuple	row = SearchSysCache1(PROCOID, ObjectIdGetDatum(id));
	Oid			language;
	Oid			result;
	Function   *function;

	if (!HeapTupleIsValid(row))
		return;
	language = ((Form_pg_proc) GETSTRUCT(row))->prolang;
	result = ((Form_pg_proc) GETSTRUCT(row))->prorettype;
	ReleaseSysCache(row);
	/* Each trigger has an instance of its own. */
	if (language_validator(language) != validator_id || result == TRIGGEROID)
		return;
	InitFunctionCallInfoData(*call, &info, 0, InvalidOid, result == EVENT_TRIGGEROID ? (Node *) &event : NULL, NULL);
	function = find_function(id);
	/* It counts as a first call with unknown inputs. */
	function->called_in = transaction;
	function->first_inputs = function->inputs = 0;
	note_instance(function, compile(call, true));
}

void
end_call(FmgrInfo *call, bool has_failed)
{
	if (call->fn_addr == call_handler)
	{
		Function   *function = find_function(call->fn_oid);

		function->active_calls--;
		active_calls--;
		if (call->fn_extra)
			note_instance(function, call->fn_extra);
	}
	else if (call->fn_addr == validator)
	{
		Oid			id = created_function;

		created_function = InvalidOid;
		if (check_function_bodies && !has_failed)
			add_validated_instance(id, call->fn_oid);
	}
}

/* The validator is called next, but no hook sees its argument. */
void
note_created_function(Oid id)
{
	created_function = id;
}

static void
on_transaction_end(XactEvent event, void *argument)
{
	transaction += event == XACT_EVENT_COMMIT || event == XACT_EVENT_ABORT || event == XACT_EVENT_PREPARE;
}

static HTAB *
create_table(const char *name, Size key_size, Size entry_size)
{
	HASHCTL		sizes = {.keysize = key_size, .entrysize = entry_size};

	return hash_create(name, 64, &sizes, HASH_ELEM | HASH_BLOBS);
}

void
init_compiled_functions(void)
{
	call_handler = (PGFunction) load_external_function("$libdir/plpgsql", "plpgsql_call_handler", true, NULL);
	validator = (PGFunction) load_external_function("$libdir/plpgsql", "plpgsql_validator", true, NULL);
	compile = (typeof(compile)) load_external_function("$libdir/plpgsql", "plpgsql_compile", true, NULL);
	for (size_t i = 0; i < lengthof(parser_settings); i++)
		parser_settings[i] = find_setting(parser_setting_names[i]);
	functions = create_table("quorate_pool functions", sizeof(Oid), sizeof(Function));
	valid_instances = create_table("quorate_pool instances", sizeof(void *), sizeof(Instance));
	RegisterXactCallback(on_transaction_end, NULL);
	watch_catalogs();
}

/*
 * The pool's server library: tells the proxy what a session holds, so that a
 * backend can pass to another client without an inspection or a reset.
 *
 * The proxy loads it with LOAD. Any role may do that, so it must not reveal or
 * change anything outside the session. It has no SQL objects and no shared
 * memory of its own.
 *
 * Before a ReadyForQuery outside a transaction, it sends a report if that
 * differs from the previous one. The report is no setting: SQL cannot change
 * it, and a rollback does not undo it. It is a ParameterStatus message with
 * these strings, which pool/library.rs reads:
 *
 *     "quorate_pool", event count, flags, role, { source, name, value }...
 *
 * An event is any command or function that is not known to leave the session
 * alone. The count never decreases, so there is nothing for a client to clear.
 *
 * It also keeps a function from resetting a client's startup value, tells when
 * a query on a standby needs the primary, shows whether stored code has changed
 * (catalog_stamp.c), and has PL/pgSQL functions compiled for each client's path
 * and settings (compiled_functions.c, cached_plans.c).
 *
 * The file name needs a new number if the report changes incompatibly, or if
 * the proxy relies on something new.
 */
#include "postgres.h"

#if PG_VERSION_NUM < 130000 || PG_VERSION_NUM >= 190000
#error "review the commands and functions of this PostgreSQL version first"
#endif

/* Only struct Port, which is not used here, needs these libraries' headers. */
#undef USE_OPENSSL
#undef ENABLE_GSS

#include "access/htup_details.h"
#include "access/transam.h"
#include "access/xact.h"
#include "access/xlog.h"
#include "catalog/dependency.h"
#include "catalog/objectaccess.h"
#include "catalog/pg_language.h"
#include "catalog/pg_proc.h"
#include "catalog/pg_type.h"
#include "commands/extension.h"
#include "commands/sequence.h"
#include "executor/executor.h"
#include "libpq/libpq.h"
#include "miscadmin.h"
#include "parser/analyze.h"
#include "storage/proc.h"
#include "tcop/pquery.h"
#include "tcop/utility.h"
#include "utils/array.h"
#include "utils/builtins.h"
#include "utils/guc_tables.h"
#include "utils/inval.h"
#include "utils/lsyscache.h"
#include "utils/memutils.h"
#include "utils/rel.h"
#include "utils/syscache.h"
#include "utils/timestamp.h"

#include "quorate_pool.h"

PG_MODULE_MAGIC;

PGDLLEXPORT void _PG_init(void);

/* The flags of a report. RESET quorate_pool.traces clears the first three. */
enum
{
	USED_SEQUENCE = 1,
	USED_RANDOM = 2,
	TOUCHED_SETTINGS = 4,
	HOLDS_LOCK = 8,
	/* Permanent, because such code can run again without being noticed. */
	RAN_UNKNOWN_CODE = 16,
	SETTINGS_INCOMPLETE = 32,
	LOADED_LIBRARY = 64,
	/* Until the proxy replaces the seed. This is the last flag that fits the proxy's byte. */
	HAS_SEED = 128,
};

#define SET_CONFIG_OID 2078
#define SETTINGS_BYTES_MAX (64 * 1024)
/* A setting with the names, each between commas, whose startup values the backend lacks. */
#define STARTUP_NAMES "quorate.startup"
/* A ParameterStatus message. */
#define NEEDS_PRIMARY "quorate_pool.route\0primary"

/* The volatile built-in functions that are no event, by name prefix. */
static const struct
{
	const char *prefix;
	int			flags;
}			known_functions[] = {
	{"nextval", USED_SEQUENCE},
	{"setval", USED_SEQUENCE},
	{"set_config", TOUCHED_SETTINGS},
	{"random", USED_RANDOM},
	{"setseed", USED_RANDOM | HAS_SEED},
	{"clock_timestamp", 0},
	{"currval", 0},
	{"gen_random_uuid", 0},
	{"lastval", 0},
	{"pg_is_in_recovery", 0},
	{"pg_notify", 0},
	{"pg_sleep", 0},
	{"timeofday", 0},
	{"uuidv", 0},
	/* holds_lock() sees what these leave. */
	{"pg_advisory_", 0},
	{"pg_try_advisory_", 0},
};

/* What the hooks need to know about a function. */
typedef struct
{
	Oid			id;
	/* The value of "code_version" for which this holds. */
	uint64		code_version;
	/* The flags that a call raises, and whether it is an event. */
	int			flags;
	bool		is_event;
	/* Whether its calls must pass through begin_call() and end_call(). */
	bool		may_compile;
	bool		is_sql;
	bool		has_set_clause;
	/* Whether it is an SQL function that may put a constant such as 'now' into its caller's plan unseen. */
	bool		may_inline_time;
} FunctionTraits;

static uint64 events;
static int	flags;
/* Whether the settings may differ from the list in "settings". */
static bool settings_outdated = true;
static StringInfoData settings;
static TimestampTz reload_time;
/* Extension names, each between commas. */
static char *stateless_extensions;
/* Advances whenever a function, rule or language changes. */
static uint64 code_version = 1;
static bool is_active = true;
/* Whether the client's transaction may have called set_config. */
static bool calls_set_config;
/* Whether the next message must be preceded by NEEDS_PRIMARY. */
static bool needs_primary;

static PQcommMethods comm_methods;
static const PQcommMethods *next_comm_methods;
static ProcessUtility_hook_type next_utility;
static post_parse_analyze_hook_type next_analysis;
static ExecutorStart_hook_type next_executor_start;
static ExecutorFinish_hook_type next_executor_finish;
static object_access_hook_type next_object_access;
static needs_fmgr_hook_type next_needs_fmgr;
static fmgr_hook_type next_fmgr;
static GucRealAssignHook next_assign_seed;

static bool
starts_with(const char *text, const char *prefix)
{
	return strncmp(text, prefix, strlen(prefix)) == 0;
}

static void
raise_flags(int raised)
{
	flags |= raised;
	/* The proxy's seed is for the next client, who must not be pinned for it. */
	if ((raised & HAS_SEED) && is_proxy_statement())
		flags &= ~HAS_SEED;
	if (raised & TOUCHED_SETTINGS)
	{
		settings_outdated = true;
		/* The seed is a setting too. */
		flags |= USED_RANDOM;
	}
}

static void
count_event(void)
{
	events++;
	raise_flags(USED_SEQUENCE | TOUCHED_SETTINGS);
}

static void
examine_volatile_builtin(FunctionTraits *traits, const char *name)
{
	for (size_t i = 0; i < lengthof(known_functions); i++)
	{
		if (starts_with(name, known_functions[i].prefix))
		{
			traits->flags = known_functions[i].flags;
			return;
		}
	}
	traits->is_event = true;
}

static bool
is_of_stateless_extension(Oid function)
{
	char	   *name = get_extension_name(getExtensionOfObject(ProcedureRelationId, function));

	return name && strstr(stateless_extensions, psprintf(",%s,", name));
}

/* A SET clause is undone, but can leave a placeholder or a seed. */
static bool
has_lasting_set_clause(HeapTuple function)
{
	bool		is_null;
	Datum		clauses = SysCacheGetAttr(PROCOID, function, Anum_pg_proc_proconfig, &is_null);
	ArrayType  *array;

	if (is_null)
		return false;
	array = DatumGetArrayTypeP(clauses);
	return ARR_NDIM(array) != 1 || ARR_DIMS(array)[0] != 1 || ARR_HASNULL(array) ||
		!starts_with(text_to_cstring((text *) ARR_DATA_PTR(array)), "search_path=");
}

static Oid
language_handler(Oid language)
{
	HeapTuple	row = SearchSysCache1(LANGOID, ObjectIdGetDatum(language));
	Oid			handler = InvalidOid;

	if (HeapTupleIsValid(row))
	{
		handler = ((Form_pg_language) GETSTRUCT(row))->lanplcallfoid;
		ReleaseSysCache(row);
	}
	return handler;
}

char *
read_source(HeapTuple function)
{
	bool		is_null;
	Datum		source = SysCacheGetAttr(PROCOID, function, Anum_pg_proc_prosrc, &is_null);

	return is_null ? "" : TextDatumGetCString(source);
}

static FunctionTraits get_traits(Oid id);

static void
inherit_effects(FunctionTraits *traits, Oid callee)
{
	FunctionTraits inherited = get_traits(callee);

	traits->flags = inherited.flags;
	traits->is_event = inherited.is_event;
}

/* The body of an SQL or PL/pgSQL function passes through the hooks itself. */
static void
examine_function(FunctionTraits *traits, HeapTuple row)
{
	Form_pg_proc function = (Form_pg_proc) GETSTRUCT(row);

	if (traits->id < FirstNormalObjectId)
	{
		if (function->prolang == INTERNALlanguageId && function->provolatile == PROVOLATILE_VOLATILE)
			examine_volatile_builtin(traits, NameStr(function->proname));
	}
	else if (function->prolang == ClanguageId)
	{
		if (!is_of_stateless_extension(traits->id))
			traits->flags = RAN_UNKNOWN_CODE;
		else if (function->provolatile != PROVOLATILE_IMMUTABLE)
			traits->flags = USED_SEQUENCE | TOUCHED_SETTINGS;
	}
	else if (function->prolang == INTERNALlanguageId)
	{
		/* The executor announces the parts of an aggregate. */
		if (function->prokind != PROKIND_AGGREGATE)
			inherit_effects(traits, fmgr_internal_function(read_source(row)));
	}
	else if (function->prolang >= FirstNormalObjectId)
		inherit_effects(traits, language_handler(function->prolang));
	if (has_lasting_set_clause(row))
		traits->flags |= TOUCHED_SETTINGS;
	traits->has_set_clause = !heap_attisnull(row, Anum_pg_proc_proconfig, NULL);
	traits->is_sql = function->prolang == SQLlanguageId;
	traits->may_inline_time = traits->is_sql && !function->proretset && !function->prosecdef &&
		!traits->has_set_clause && may_inline_relative_time(read_source(row));
	if (function->prolang == ClanguageId)
		traits->may_compile = strcmp(NameStr(function->proname), "plpgsql_validator") == 0;
	else
		traits->may_compile = function->prolang != INTERNALlanguageId && !traits->is_sql;
}

static FunctionTraits
read_traits(Oid id)
{
	/* A lookup can process invalidations, and the result is then outdated at once. */
	FunctionTraits traits = {.id = id, .code_version = code_version};
	MemoryContext scratch;
	MemoryContext caller;
	HeapTuple	row;

	check_stack_depth();
	row = SearchSysCache1(PROCOID, ObjectIdGetDatum(id));
	if (!HeapTupleIsValid(row))
		return (FunctionTraits) {.flags = RAN_UNKNOWN_CODE};
	/* The caller's context may last as long as its query. */
	scratch = AllocSetContextCreate(CurrentMemoryContext, "quorate_pool", ALLOCSET_DEFAULT_SIZES);
	caller = MemoryContextSwitchTo(scratch);
	examine_function(&traits, row);
	MemoryContextSwitchTo(caller);
	MemoryContextDelete(scratch);
	ReleaseSysCache(row);
	return traits;
}

static FunctionTraits
get_traits(Oid id)
{
	static FunctionTraits cache[1024];
	FunctionTraits *cached = &cache[id % lengthof(cache)];

	if (cached->id != id || cached->code_version != code_version)
	{
		FunctionTraits traits = read_traits(id);

		*cached = traits;
	}
	return *cached;
}

/* Any plan may have inlined this constant of an SQL function. */
static void
note_relative_time(void)
{
	expire_plans();
	/* With this flag, the proxy passes on no prepared statement. */
	raise_flags(TOUCHED_SETTINGS);
}

/* Records that a function may run in this transaction. */
static FunctionTraits
note_function(Oid id)
{
	FunctionTraits traits = get_traits(id);

	raise_flags(traits.flags);
	if (traits.is_event)
		count_event();
	if (traits.is_sql)
		check_sql_plans();
	if (traits.may_inline_time)
		note_relative_time();
	return traits;
}

bool
is_proxy_statement(void)
{
	return ActivePortal && ActivePortal->prepStmtName &&
		starts_with(ActivePortal->prepStmtName, "quorate_proxy_");
}

/* The same rule as in PRIMARY_ONLY_QUERY of pool/routing.rs. */
static bool
depends_on_server(Oid function)
{
	char	   *name;

	if (function >= FirstNormalObjectId || func_volatile(function) == PROVOLATILE_IMMUTABLE)
		return false;
	name = get_func_name(function);
	if (strstr(",random,gen_random_uuid,clock_timestamp,pg_sleep,pg_is_in_recovery,pg_has_role,",
			   psprintf(",%s,", name)))
		return false;
	return func_volatile(function) == PROVOLATILE_VOLATILE || starts_with(name, "pg_") ||
		starts_with(name, "txid_") || starts_with(name, "mxid_") || strstr(name, "_to_xml");
}

static bool
reads_sequence(List *range_table)
{
	ListCell   *cell;

	foreach(cell, range_table)
	{
		if (lfirst_node(RangeTblEntry, cell)->relkind == RELKIND_SEQUENCE)
			return true;
	}
	return false;
}

/* Returns the first element of a list of names between commas, and advances the list. */
static char *
next_name(const char **list)
{
	const char *start = *list;

	*list = start && *start ? strchr(start + 1, ',') : NULL;
	return *list ? pnstrdup(start + 1, *list - start - 1) : NULL;
}

static void
refuse_reset(const char *name)
{
	ereport(ERROR,
			(errcode(ERRCODE_FEATURE_NOT_SUPPORTED),
			 errmsg("cannot return \"%s\" to its startup value within a function on a pooled connection", name),
			 errhint("Reconnect, and retry the transaction.")));
}

/* The proxy follows a top-level RESET with a SET, but cannot do that in a function. */
static void
check_nested_set(VariableSetStmt *set)
{
	const char *list = GetConfigOption(STARTUP_NAMES, true, false);
	bool		resets_one = set->kind == VAR_RESET || set->kind == VAR_SET_DEFAULT;

	for (char *name; (name = next_name(&list)); pfree(name))
	{
		if (set->kind == VAR_RESET_ALL || (resets_one && pg_strcasecmp(set->name, name) == 0))
			refuse_reset(name);
	}
}

#if PG_VERSION_NUM < 160000
/* The order in which guc.c keeps the settings. pg_strcasecmp() differs for bytes beyond ASCII. */
static int
compare_setting_name(const void *key, const void *element)
{
	const char *name = key;
	const char *other = (*(struct config_generic *const *) element)->name;

	for (; *name && *other; name++, other++)
	{
		int			difference = (char) pg_ascii_tolower(*name) - (char) pg_ascii_tolower(*other);

		if (difference != 0)
			return difference;
	}
	return (*name != '\0') - (*other != '\0');
}
#endif

struct config_generic *
find_setting(const char *name)
{
#if PG_VERSION_NUM >= 160000
	return find_option(name, false, true, ERROR);
#else
	struct config_generic **found = bsearch(name, get_guc_variables(), GetNumConfigOptions(), sizeof(*found),
											compare_setting_name);

	return found ? *found : NULL;
#endif
}

/* No hook sees the arguments of set_config, so this runs around each query and before the commit. */
static void
check_startup_values(void)
{
	const char *list = calls_set_config ? GetConfigOption(STARTUP_NAMES, true, false) : NULL;

	for (char *name; (name = next_name(&list)); pfree(name))
	{
		struct config_generic *setting = find_setting(name);

		if (setting == NULL || setting->source != PGC_S_SESSION)
			refuse_reset(name);
	}
}

/* Sees the functions of each expression, once in every transaction that uses it. */
static void
on_object_access(ObjectAccessType access, Oid catalog, Oid id, int part, void *argument)
{
	if (access == OAT_FUNCTION_EXECUTE)
	{
		note_function(id);
		if (id == SET_CONFIG_OID && !is_proxy_statement())
			calls_set_config = true;
		needs_primary |= RecoveryInProgress() && !is_proxy_statement() && depends_on_server(id);
	}
	else if (access != OAT_NAMESPACE_SEARCH)
		count_event();
	if (access == OAT_POST_CREATE && catalog == ProcedureRelationId)
		note_created_function(id);
	if (next_object_access)
		next_object_access(access, catalog, id, part, argument);
}

/* Also sees triggers, handlers and support functions, unless they are built in. */
static bool
on_function_lookup(Oid id)
{
	FunctionTraits traits = note_function(id);

	return (next_needs_fmgr && next_needs_fmgr(id)) || traits.may_compile;
}

/*
 * Sees the functions that the hook above asks for, and those with SECURITY
 * DEFINER or SET, which bypass it. Nothing may fail between begin_call() and
 * end_call() without reaching the latter.
 */
static void
on_function_call(FmgrHookEventType event, FmgrInfo *function, Datum *private)
{
	if (event != FHET_START)
		end_call(function, event == FHET_ABORT);
	else if (note_function(function->fn_oid).has_set_clause)
	{
		/*
		 * SET LOCAL in the body would reuse the stack entry of the clause, and
		 * look like it to on_setting_change(). This level ends with the clause's.
		 */
		NewGUCNestLevel();
	}
	if (next_fmgr)
		next_fmgr(event, function, private);
	if (event == FHET_START)
		begin_call(function);
}

/* Sees SET, set_config and SET clauses. "extra" is zero if no seed is set, as in a rollback. */
static void
on_assign_seed(double value, void *extra)
{
	if (*(int *) extra)
		raise_flags(USED_RANDOM | HAS_SEED);
	next_assign_seed(value, extra);
}

/* An identity column uses its sequence without calling a function. */
static void
note_identity_columns(List *range_table)
{
	ListCell   *cell;

	foreach(cell, range_table)
	{
		RangeTblEntry *entry = lfirst(cell);
		Relation	table;

		if (entry->rtekind != RTE_RELATION || entry->rellockmode < RowExclusiveLock)
			continue;
		/* The planner or the plan cache has locked it. */
		table = RelationIdGetRelation(entry->relid);
		if (!RelationIsValid(table))
			continue;
		for (int i = 0; i < table->rd_att->natts; i++)
		{
			if (TupleDescAttr(table->rd_att, i)->attidentity)
				raise_flags(USED_SEQUENCE);
		}
		RelationClose(table);
	}
}

static void
on_executor_start(QueryDesc *query, int options)
{
	if (!(flags & USED_SEQUENCE))
		note_identity_columns(query->plannedstmt->rtable);
	needs_primary |= RecoveryInProgress() && reads_sequence(query->plannedstmt->rtable);
	check_startup_values();
	(next_executor_start ? next_executor_start : standard_ExecutorStart) (query, options);
}

static void
on_executor_finish(QueryDesc *query)
{
	check_startup_values();
	(next_executor_finish ? next_executor_finish : standard_ExecutorFinish) (query);
}

/* Any client may do this, because it removes the state along with the flags. */
static void
discard_traces(void)
{
	if (flags & USED_RANDOM)
	{
		uint64		bits;

		if (!pg_strong_random(&bits, sizeof(bits)))
			elog(ERROR, "could not generate a random seed");
		DirectFunctionCall1(setseed, Float8GetDatum((double) (bits >> 11) / (UINT64CONST(1) << 53)));
	}
	ResetSequenceCaches();
	flags &= ~(USED_SEQUENCE | USED_RANDOM | TOUCHED_SETTINGS);
}

static bool
is_discard_command(Node *command)
{
	VariableSetStmt *set = (VariableSetStmt *) command;

	return IsA(command, VariableSetStmt) && set->kind == VAR_RESET &&
		strcmp(set->name, "quorate_pool.traces") == 0;
}

static void
note_command(Node *command)
{
	switch (nodeTag(command))
	{
		case T_CallStmt:
		case T_ClosePortalStmt:
		case T_ConstraintsSetStmt:
		case T_DoStmt:
		case T_FetchStmt:
		case T_LockStmt:
		case T_NotifyStmt:
		case T_TransactionStmt:
		case T_UnlistenStmt:
		case T_VariableShowStmt:
			break;
		case T_CopyStmt:
			raise_flags(USED_SEQUENCE);
			break;
		case T_VariableSetStmt:
			raise_flags(TOUCHED_SETTINGS);
			break;
		case T_DeclareCursorStmt:
			if (((DeclareCursorStmt *) command)->options & CURSOR_OPT_HOLD)
				count_event();
			break;
		case T_DiscardStmt:
			if (((DiscardStmt *) command)->target == DISCARD_ALL)
				count_event();
			break;
		case T_LoadStmt:
			raise_flags(RAN_UNKNOWN_CODE | LOADED_LIBRARY);
			break;
		default:
			count_event();
	}
}

#if PG_VERSION_NUM >= 140000
#define SINCE_14(argument) argument,
#else
#define SINCE_14(argument)
#endif

static void
on_utility(PlannedStmt *plan, const char *sql, SINCE_14(bool is_read_only)
		   ProcessUtilityContext context, ParamListInfo parameters,
		   QueryEnvironment *environment, DestReceiver *receiver, QueryCompletion *completion)
{
	if (is_discard_command(plan->utilityStmt))
	{
		/*
		 * This also commits at once, so the next client's statement gets its
		 * own transaction. An expression that has been announced must not run
		 * after the flags are cleared.
		 */
		PreventInTransactionBlock(context == PROCESS_UTILITY_TOPLEVEL, "RESET quorate_pool.traces");
		if (!ThereAreNoReadyPortals())
			elog(ERROR, "RESET quorate_pool.traces cannot run while a cursor is open");
		discard_traces();
		return;
	}
	if (context != PROCESS_UTILITY_TOPLEVEL && IsA(plan->utilityStmt, VariableSetStmt))
		check_nested_set((VariableSetStmt *) plan->utilityStmt);
	note_command(plan->utilityStmt);
	(next_utility ? next_utility : standard_ProcessUtility)
		(plan, sql, SINCE_14(is_read_only) context, parameters, environment, receiver, completion);
}

/* Only the statements of functions have hooks for column names, and only PL/pgSQL has both. */
static void
#if PG_VERSION_NUM >= 140000
on_analysis(ParseState *state, Query *query, JumbleState *jumble)
#else
on_analysis(ParseState *state, Query *query)
#endif
{
	if (state->p_post_columnref_hook && has_relative_time(query, state->p_sourcetext))
	{
		if (state->p_pre_columnref_hook)
			expire_plan(state->p_ref_hook_state);
		else
			note_relative_time();
	}
	if (next_analysis)
#if PG_VERSION_NUM >= 140000
		next_analysis(state, query, jumble);
#else
		next_analysis(state, query);
#endif
}

/* A trigger's SET clauses can fail halfway, before any hook has seen them. */
static void
on_transaction(XactEvent event, void *argument)
{
	if (event == XACT_EVENT_ABORT)
		raise_flags(TOUCHED_SETTINGS);
	if (event == XACT_EVENT_PRE_COMMIT || event == XACT_EVENT_PRE_PREPARE)
		check_startup_values();
	else
		calls_set_config = false;
}

static void
on_subtransaction(SubXactEvent event, SubTransactionId id, SubTransactionId parent, void *argument)
{
	if (event == SUBXACT_EVENT_ABORT_SUB)
		raise_flags(TOUCHED_SETTINGS);
}

/* The inspection that follows brings the proxy's scan of stored code up to date. */
static void
on_code_change(Datum argument, int cache, uint32 hash)
{
	code_version++;
	count_event();
}

/*
 * Between transactions only session locks are left, and no other process adds
 * to these lists.
 */
static bool
holds_lock(void)
{
	for (int i = 0; i < NUM_LOCK_PARTITIONS; i++)
	{
#if PG_VERSION_NUM >= 160000
		if (!dlist_is_empty(&MyProc->myProcLocks[i]))
#else
		if (!SHMQueueEmpty(&MyProc->myProcLocks[i]))
#endif
			return true;
	}
	return false;
}

static void
append_string(StringInfo buffer, const char *text)
{
	appendStringInfoString(buffer, text ? text : "");
	appendStringInfoChar(buffer, '\0');
}

/*
 * Returns "s" for a setting that the session has changed, "c" for such a custom
 * setting, "e" for an empty placeholder, and NULL for anything else.
 */
static const char *
reported_source(const struct config_generic *setting)
{
	if (setting->flags & GUC_CUSTOM_PLACEHOLDER)
		return setting->source == PGC_S_SESSION ? "c" : setting->source == PGC_S_DEFAULT ? "e" : NULL;
	if (setting->source != PGC_S_SESSION ||
		strcmp(setting->name, "role") == 0 || strcmp(setting->name, "seed") == 0 ||
		((setting->flags & GUC_NO_RESET_ALL) && starts_with(setting->name, "transaction_")))
		return NULL;
	return "s";
}

/* Lists the settings again, and returns whether they have changed. */
static bool
update_settings(void)
{
	StringInfoData list;
	int			count;
	struct config_generic **all;

#if PG_VERSION_NUM >= 160000
	all = get_guc_variables(&count);
#else
	all = get_guc_variables();
	count = GetNumConfigOptions();
#endif
	flags &= ~SETTINGS_INCOMPLETE;
	initStringInfo(&list);
	append_string(&list, GetConfigOption("role", false, false));
	for (int i = 0; i < count; i++)
	{
		const char *source = reported_source(all[i]);
		const char *value;

		if (source == NULL)
			continue;
		value = GetConfigOption(all[i]->name, false, false);
		if ((all[i]->flags & GUC_SUPERUSER_ONLY) ||
			list.len + strlen(all[i]->name) + (value ? strlen(value) : 0) > SETTINGS_BYTES_MAX)
		{
			flags |= SETTINGS_INCOMPLETE;
			continue;
		}
		append_string(&list, source);
		append_string(&list, all[i]->name);
		append_string(&list, value);
	}
	if (list.len == settings.len && memcmp(list.data, settings.data, list.len) == 0)
		return false;
	resetStringInfo(&settings);
	appendBinaryStringInfo(&settings, list.data, list.len);
	return true;
}

/* Runs outside a transaction, so it must not read the catalogs. */
static void
send_report(void)
{
	static uint64 sent_events;
	static int	sent_flags = -1;
	MemoryContext caller = MemoryContextSwitchTo(MessageContext);

	if (reload_time != PgReloadTime || (flags & RAN_UNKNOWN_CODE))
	{
		reload_time = PgReloadTime;
		count_event();
	}
	if (settings_outdated && update_settings())
		sent_flags = -1;
	settings_outdated = false;
	flags = holds_lock() ? flags | HOLDS_LOCK : flags & ~HOLDS_LOCK;
	if (events != sent_events || flags != sent_flags)
	{
		StringInfoData report;

		initStringInfo(&report);
		append_string(&report, "quorate_pool");
		append_string(&report, psprintf(UINT64_FORMAT, events));
		append_string(&report, psprintf("%d", flags));
		appendBinaryStringInfo(&report, settings.data, settings.len);
		next_comm_methods->putmessage('S', report.data, report.len);
		sent_events = events;
		sent_flags = flags;
	}
	MemoryContextSwitchTo(caller);
}

/* No hook runs late enough to see a session after its transaction's cleanup. */
static int
on_message(char type, const char *body, size_t length)
{
	if (needs_primary)
		next_comm_methods->putmessage('S', NEEDS_PRIMARY, sizeof(NEEDS_PRIMARY));
	needs_primary = false;
	if (type == 'Z' && length == 1 && body[0] == 'I')
		send_report();
	return next_comm_methods->putmessage(type, body, length);
}

void
_PG_init(void)
{
	const char *extensions = GetConfigOption("quorate.stateless_extensions", true, false);
	struct config_real *seed = (struct config_real *) find_setting("seed");
	MemoryContext caller;

	define_catalog_stamp();

	/* Stay inactive in a parallel worker, or if anything but the proxy's statement loads this. */
	if (MyBackendType != B_BACKEND || ActivePortal == NULL || extensions == NULL)
		return;

	init_compiled_functions();
	init_cached_plans();
	caller = MemoryContextSwitchTo(TopMemoryContext);
	stateless_extensions = psprintf(",%s,", extensions);
	initStringInfo(&settings);
	MemoryContextSwitchTo(caller);
	DefineCustomBoolVariable("quorate_pool.active", "Shows that the pool's library is loaded.", NULL,
							 &is_active, true, PGC_INTERNAL, GUC_NOT_IN_SAMPLE, NULL, NULL, NULL);
	RegisterXactCallback(on_transaction, NULL);
	RegisterSubXactCallback(on_subtransaction, NULL);
	CacheRegisterSyscacheCallback(PROCOID, on_code_change, 0);
	CacheRegisterSyscacheCallback(LANGOID, on_code_change, 0);
	CacheRegisterSyscacheCallback(RULERELNAME, on_code_change, 0);

	/* Nothing fails from here on, so a backend that reports has all hooks. */
	next_utility = ProcessUtility_hook;
	ProcessUtility_hook = on_utility;
	next_analysis = post_parse_analyze_hook;
	post_parse_analyze_hook = on_analysis;
	next_executor_start = ExecutorStart_hook;
	ExecutorStart_hook = on_executor_start;
	next_executor_finish = ExecutorFinish_hook;
	ExecutorFinish_hook = on_executor_finish;
	next_object_access = object_access_hook;
	object_access_hook = on_object_access;
	next_needs_fmgr = needs_fmgr_hook;
	needs_fmgr_hook = on_function_lookup;
	next_fmgr = fmgr_hook;
	fmgr_hook = on_function_call;
	next_assign_seed = seed->assign_hook;
	seed->assign_hook = on_assign_seed;
	next_comm_methods = PqCommMethods;
	comm_methods = *PqCommMethods;
	comm_methods.putmessage = on_message;
	PqCommMethods = &comm_methods;
}

/*
 * Invalidates the cached plans of functions in the cases that
 * compiled_functions.c does not cover: a setting that changes during a call,
 * a constant such as 'now', and SQL functions, whose plans outlast a query
 * since PostgreSQL 18.
 *
 * ResetPlanCache() would not do: a client's prepared statements must keep their
 * constants. The plans of functions are those that have a parser hook.
 *
 * Once a transaction has invalidated the plans, they are its own, and a direct
 * connection would keep them too. It invalidates them again when it ends.
 */
#include "postgres.h"

#include "access/xact.h"
#include "executor/functions.h"
#include "parser/analyze.h"
#if PG_VERSION_NUM >= 180000
#include "utils/funccache.h"
#endif
#include "utils/plancache.h"

#include "quorate_pool.h"

/* The bits in a set of languages. */
enum
{
	PLPGSQL = 1,
	SQL = 2,
	/* The plans in "marks", in any language. */
	MARKED = 4,
};

/* The plan cache's list. */
static dlist_head *saved_plans;

/* The languages whose plans the transaction has invalidated. */
static int	own_plans;
/* The languages whose plans must not outlast the transaction. */
static int	expiring_plans;
/* A set of plans, by the argument of their parser hook. A collision costs only a new plan. */
static bool marks[4093];

#define MARK(parser_argument) marks[(uintptr_t) (parser_argument) % lengthof(marks)]

/* The plan cache never invalidates other statements, and could not handle that. */
static bool
is_analyzed(CachedPlanSource *plan)
{
#if PG_VERSION_NUM >= 180000
	if (plan->analyzed_parse_tree)
		return query_requires_rewrite_plan(plan->analyzed_parse_tree);
#endif
	return plan->raw_parse_tree && analyze_requires_snapshot(plan->raw_parse_tree);
}

/* Like any invalidation, this is safe at any time, and cannot fail. */
static void
invalidate_plans(int languages)
{
	dlist_iter	at;

	dlist_foreach(at, saved_plans)
	{
		CachedPlanSource *plan = dlist_container(CachedPlanSource, node, at.cur);
		int			language = plan->parserSetup == (ParserSetupHook) sql_fn_parser_setup ? SQL : PLPGSQL;

		if (plan->parserSetup == NULL || !(languages & (language | (MARK(plan->parserSetupArg) ? MARKED : 0))))
			continue;
#if PG_VERSION_NUM >= 180000

		/*
		 * The last statement points to its function, which keeps the strings
		 * as they were scanned. One that is in use would never be freed.
		 */
		if (language == SQL && plan->postRewriteArg && ((CachedFunction *) plan->postRewriteArg)->use_count == 0)
			((CachedFunction *) plan->postRewriteArg)->fn_xmin = InvalidTransactionId;
#endif
		if (!is_analyzed(plan))
			continue;
		plan->is_valid = false;
		if (plan->gplan)
			plan->gplan->is_valid = false;
	}
}

/* The languages whose plans may be made or used before any other check. */
static int
languages_in_use(void)
{
	return (PG_VERSION_NUM >= 180000 ? SQL : 0) | (is_in_plpgsql_call() ? PLPGSQL : 0);
}

static void
take_over_plans(int languages)
{
	if (languages & ~own_plans)
		invalidate_plans(languages & ~own_plans);
	own_plans |= languages;
	expiring_plans |= languages;
}

/* Runs before a query uses an SQL function, and after the function's SET clauses have taken effect. */
void
check_sql_plans(void)
{
#if PG_VERSION_NUM >= 180000
	static uint64 planned_schema;
	static uint64 planned_settings;
	uint64		schema = count_schema_changes();
	uint64		settings = hash_parser_settings();

	if (schema != planned_schema)
		invalidate_plans(SQL);
	if (settings != planned_settings)
		take_over_plans(SQL);
	planned_schema = schema;
	planned_settings = settings;
#endif
}

/* Keeps the constants of an SQL function from the next transaction. Any plan may have inlined them. */
void
expire_plans(void)
{
	expiring_plans |= languages_in_use();
}

/* Keeps the constants of one statement from the next transaction. Its plan may not exist yet. */
void
expire_plan(void *parser_argument)
{
	MARK(parser_argument) = true;
	expiring_plans |= MARKED;
}

/*
 * Leaves out SET clauses, which are undone before their caller continues. Their
 * entry is on top of the stack both when they take effect and when they end.
 */
static void
on_setting_change(const struct config_generic *setting)
{
	if (setting->stack && setting->stack->state == GUC_SAVE)
		return;
	if (is_in_plpgsql_call() || (IsTransactionState() && !is_proxy_statement()))
		take_over_plans(languages_in_use());
}

static void
on_transaction_end(XactEvent event, void *argument)
{
	if (event != XACT_EVENT_COMMIT && event != XACT_EVENT_ABORT && event != XACT_EVENT_PREPARE)
		return;
	/* A procedure continues with its settings and plans after a commit. */
	if (is_in_plpgsql_call())
		return;
	if (expiring_plans)
		invalidate_plans(expiring_plans);
	if (expiring_plans & MARKED)
		memset(marks, 0, sizeof(marks));
	own_plans = expiring_plans = 0;
}

#define SAME_VALUE(a, b) ((a) == (b))
#define SAME_TEXT(a, b) ((a) && (b) && strcmp(a, b) == 0)

/* The settings that parse analysis reads. Only their assign hooks see every change in time. */
#define FOR_EACH_SETTING(action) \
	action(array_nulls, config_bool, bool, SAME_VALUE) \
	action(DateStyle, config_string, const char *, SAME_TEXT) \
	action(IntervalStyle, config_enum, int, SAME_VALUE) \
	action(lc_monetary, config_string, const char *, SAME_TEXT) \
	action(TimeZone, config_string, const char *, SAME_TEXT) \
	action(timezone_abbreviations, config_string, const char *, SAME_TEXT) \
	action(transform_null_equals, config_bool, bool, SAME_VALUE) \
	action(xmloption, config_enum, int, SAME_VALUE)

/* An assign hook is not told its setting, so each needs its own. It runs before the variable changes. */
#define DEFINE_HOOK(name, kind, type, is_same) \
	static struct kind *setting_##name; \
	static void (*next_assign_##name) (type value, void *extra); \
	static void \
	on_assign_##name(type value, void *extra) \
	{ \
		if (!is_same(value, *setting_##name->variable)) \
			on_setting_change(&setting_##name->gen); \
		if (next_assign_##name) \
			next_assign_##name(value, extra); \
	}

#define INSTALL_HOOK(name, kind, type, is_same) \
	setting_##name = (struct kind *) find_setting(#name); \
	next_assign_##name = setting_##name->assign_hook; \
	setting_##name->assign_hook = on_assign_##name;

FOR_EACH_SETTING(DEFINE_HOOK)

/* The list is private and circular, so its head follows the newest entry. */
static dlist_head *
find_saved_plans(void)
{
	CachedPlanSource *plan = CreateCachedPlan(NULL, "", CMDTAG_UNKNOWN);
	dlist_head *list;

	CompleteCachedPlan(plan, NIL, NULL, NULL, 0, NULL, NULL, 0, false);
	SaveCachedPlan(plan);
	list = (dlist_head *) plan->node.next;
	DropCachedPlan(plan);
	return list;
}

void
init_cached_plans(void)
{
	/* A LOAD that has failed further on runs this again, and a hook must not call itself. */
	if (saved_plans)
		return;
	saved_plans = find_saved_plans();
	RegisterXactCallback(on_transaction_end, NULL);
	FOR_EACH_SETTING(INSTALL_HOOK)
}

/*
 * Invalidates the cached plans of functions in the cases that
 * compiled_functions.c cannot foresee when a call begins.
 *
 * ResetPlanCache() would not do: a client's prepared statements must keep their
 * constants. The plans of functions are those that have a parser hook.
 *
 * Once a transaction has invalidated the plans, they are its own, and a direct
 * connection would keep them too. It invalidates them again when it ends.
 */
#include "postgres.h"

#include "access/xact.h"
#include "parser/analyze.h"
#include "utils/plancache.h"

#include "quorate_pool.h"

/* The plan cache's list. */
static dlist_head *saved_plans;

/* Whether the client's transaction may have run SET or set_config. */
static bool may_change_settings;
/* Whether the transaction has invalidated the plans, and must do so again at its end. */
static bool has_own_plans;

/* The plan cache never invalidates other statements, and could not handle that. */
static bool
is_analyzed(CachedPlanSource *plan)
{
	return plan->raw_parse_tree && analyze_requires_snapshot(plan->raw_parse_tree);
}

/* Like any invalidation, this is safe at any time, and cannot fail. */
static void
invalidate_plans(void)
{
	dlist_iter	at;

	dlist_foreach(at, saved_plans)
	{
		CachedPlanSource *plan = dlist_container(CachedPlanSource, node, at.cur);

		if (plan->parserSetup == NULL || !is_analyzed(plan))
			continue;
		plan->is_valid = false;
		if (plan->gplan)
			plan->gplan->is_valid = false;
	}
}

/* Leaves out the proxy's statements, and SET clauses, which are undone before their caller continues. */
void
note_setting_command(void)
{
	may_change_settings = true;
}

static void
on_setting_change(void)
{
	if (!may_change_settings)
		return;
	if (is_in_plpgsql_call() && !has_own_plans)
	{
		invalidate_plans();
		has_own_plans = true;
	}
}

static void
on_transaction_end(XactEvent event, void *argument)
{
	if (event != XACT_EVENT_COMMIT && event != XACT_EVENT_ABORT && event != XACT_EVENT_PREPARE)
		return;
	may_change_settings = false;
	/* A procedure continues with its settings after a commit. */
	if (has_own_plans && !is_in_plpgsql_call())
	{
		invalidate_plans();
		has_own_plans = false;
	}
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
			on_setting_change(); \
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

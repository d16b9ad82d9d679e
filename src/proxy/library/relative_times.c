/*
 * Finds constants such as 'now', whose value is fixed when they are parsed.
 * A false alarm costs only new plans.
 */
#include "postgres.h"

#include <ctype.h>

#include "access/transam.h"
#include "catalog/pg_type.h"
#include "nodes/nodeFuncs.h"
#include "utils/lsyscache.h"

#include "quorate_pool.h"

static bool
is_time_word(const char *word, size_t length)
{
	static const char *const words[] = {"now", "today", "tomorrow", "yesterday"};

	for (size_t i = 0; i < lengthof(words); i++)
	{
		if (length == strlen(words[i]) && pg_strncasecmp(word, words[i], length) == 0)
			return true;
	}
	return false;
}

/* The word may be part of a range, an array or a row, or have a time of day. */
static bool
has_time_word(const char *text)
{
	size_t		length;

	for (const char *word = text; *word; word += Max(length, 1))
	{
		length = 0;
		while (isalpha((unsigned char) word[length]) || word[length] == '_')
			length++;
		if (is_time_word(word, length))
			return true;
	}
	return false;
}

/* Looks at the strings that begin at "locations". Without those, it looks at all, unless there is a FROM clause. */
static bool
scan_strings(const char *source, const Bitmapset *locations)
{
	core_yy_extra_type state;
	core_yyscan_t scanner = start_scanner(source, &state);
	core_YYSTYPE value;
	int			location;
	int			unseen = bms_num_members(locations);
	int			depth = 0;
	bool		is_found = false;
	/* Whether the word FROM would begin a clause here. */
	bool		may_begin_clause = true;

	for (int token; (token = core_yylex(&value, &location, scanner));)
	{
		const char *word = token == IDENT && source[location] != '"' ? value.str : "";

		if ((token == SCONST || token == USCONST) && (locations == NULL || bms_is_member(location, locations)))
		{
			is_found |= has_time_word(value.str);
			unseen--;
		}
		if (locations == NULL && depth == 0 && may_begin_clause && strcmp(word, "from") == 0)
		{
			is_found = false;
			break;
		}
		depth += (token == '(') - (token == ')');
		may_begin_clause = token != '.' && strcmp(word, "as") != 0 && strcmp(word, "distinct") != 0;
	}
	scanner_finish(scanner);
	/* The strings may have had another syntax when the statement was parsed. */
	return is_found || unseen > 0;
}

/*
 * A source that the scanner rejects counts too: the function may never run, or
 * run with another syntax of strings. The scanner leaves only garbage in the
 * current memory context, so its errors need no rollback.
 */
static bool
has_time_string(const char *source, const Bitmapset *locations)
{
	MemoryContext caller = CurrentMemoryContext;
	volatile bool is_found = true;

	if (!has_time_word(source))
		return false;
	PG_TRY();
	{
		is_found = scan_strings(source, locations);
	}
	PG_CATCH();
	{
		int			category = ERRCODE_TO_CATEGORY(geterrcode());

		if (category != ERRCODE_SYNTAX_ERROR_OR_ACCESS_RULE_VIOLATION && category != ERRCODE_DATA_EXCEPTION &&
			category != ERRCODE_FEATURE_NOT_SUPPORTED)
			PG_RE_THROW();
		MemoryContextSwitchTo(caller);
		FlushErrorState();
	}
	PG_END_TRY();
	return is_found;
}

/* No hook sees the planner parse a scalar SQL function that it inlines, so the types of its strings are unknown. */
bool
may_inline_relative_time(const char *source)
{
	return has_time_string(source, NULL);
}

/* Looks through domains and arrays. */
static Oid
innermost_type(Oid type)
{
	Oid			base = getBaseType(type);
	Oid			element = get_element_type(base);

	return OidIsValid(element) ? innermost_type(element) : base;
}

/* An extension's type may parse times too. */
static bool
may_contain_time(Oid type)
{
	char		category;
	bool		is_preferred;

	get_type_category_preferred(type, &category, &is_preferred);
	if (type >= FirstNormalObjectId)
		return category != TYPCATEGORY_STRING && category != TYPCATEGORY_ENUM;
	return category == TYPCATEGORY_DATETIME || category == TYPCATEGORY_RANGE || category == TYPCATEGORY_COMPOSITE;
}

/* Collects the locations of the constants that may contain a time. Stops at a timetz, which can take today's UTC offset. */
static bool
find_time_constants(Node *node, void *context)
{
	Bitmapset **locations = context;

	if (node == NULL)
		return false;
	if (IsA(node, Const) && !((Const *) node)->constisnull && ((Const *) node)->location >= 0)
	{
		Oid			type = innermost_type(((Const *) node)->consttype);

		if (may_contain_time(type))
			*locations = bms_add_member(*locations, ((Const *) node)->location);
		return type == TIMETZOID;
	}
	if (!IsA(node, Query))
		return expression_tree_walker(node, find_time_constants, context);
	if (((Query *) node)->commandType != CMD_UTILITY)
		return query_tree_walker((Query *) node, find_time_constants, context, 0);

	/* Other commands are analyzed each time they run. */
	node = ((Query *) node)->utilityStmt;
	switch (nodeTag(node))
	{
		case T_CallStmt:
			return find_time_constants((Node *) ((CallStmt *) node)->funcexpr, context);
		case T_CreateTableAsStmt:
			return find_time_constants(((CreateTableAsStmt *) node)->query, context);
		case T_DeclareCursorStmt:
			return find_time_constants(((DeclareCursorStmt *) node)->query, context);
		case T_ExplainStmt:
			return find_time_constants(((ExplainStmt *) node)->query, context);
		default:
			return false;
	}
}

bool
has_relative_time(Query *query, const char *source)
{
	Bitmapset  *locations = NULL;

	return find_time_constants((Node *) query, &locations) || (locations && has_time_string(source, locations));
}

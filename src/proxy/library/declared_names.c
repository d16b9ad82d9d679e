/*
 * Finds the names in the variable declarations of a PL/pgSQL function, and
 * looks up what they stand for. A surplus name costs only a lookup.
 */
#include "postgres.h"

#include "access/htup_details.h"
#include "catalog/namespace.h"
#include "catalog/pg_type.h"
#include "common/hashfn.h"
#include "utils/builtins.h"
#include "utils/lsyscache.h"
#include "utils/memutils.h"
#include "utils/syscache.h"

#include "quorate_pool.h"

typedef struct
{
	/* Whether a dot connects it to the previous name. */
	bool		is_qualified;
	/* Whether it has Unicode escapes, which the scanner does not resolve. */
	bool		is_escaped;
	NameData	name;
} DeclaredName;

typedef enum
{
	IN_STATEMENTS,
	AT_VARIABLE,
	IN_TYPE,
	IN_VALUE,
} Section;

/* "word" is empty unless the token is an unquoted word that no dot precedes. */
static Section
next_section(Section section, const char *word, char first)
{
	if (strcmp(word, "declare") == 0)
		return AT_VARIABLE;
	if (section == IN_STATEMENTS || (section == AT_VARIABLE && strcmp(word, "begin") == 0))
		return IN_STATEMENTS;
	if (first == ';')
		return AT_VARIABLE;
	if (section == IN_VALUE)
		return IN_VALUE;
	if (section == IN_TYPE &&
		(first == ':' || first == '=' || strcmp(word, "default") == 0 || strcmp(word, "for") == 0))
		return IN_VALUE;
	return IN_TYPE;
}

static List *
keep_names(List *names)
{
	MemoryContext caller = MemoryContextSwitchTo(TopMemoryContext);
	List	   *kept = NIL;
	ListCell   *cell;

	foreach(cell, names)
		kept = lappend(kept, memcpy(palloc(sizeof(DeclaredName)), lfirst(cell), sizeof(DeclaredName)));
	MemoryContextSwitchTo(caller);
	return kept;
}

/* The scanner returns keywords as IDENT. */
core_yyscan_t
start_scanner(const char *source, core_yy_extra_type *state)
{
	static const ScanKeywordList no_keywords = {0};
	core_yyscan_t scanner = scanner_init(source, state, &no_keywords, NULL);

	/* The compiler sends these warnings. */
	state->escape_string_warning = false;
	return scanner;
}

/* The result lasts until list_free_deep(). The scanner leaves garbage in the current memory context. */
List *
list_declared_names(const char *source)
{
	List	   *names = NIL;
	Section		section = IN_STATEMENTS;
	core_yy_extra_type state;
	core_yyscan_t scanner = start_scanner(source, &state);
	core_YYSTYPE value;
	int			location;

	for (int token, previous = 0; (token = core_yylex(&value, &location, scanner)); previous = token)
	{
		bool		is_word = token == IDENT && source[location] != '"' && previous != '.';
		Section		before = section;

		section = next_section(section, is_word ? value.str : "", source[location]);
		if (before == IN_TYPE && section == IN_TYPE && (token == IDENT || token == UIDENT) && previous != '%')
		{
			DeclaredName *declared = palloc(sizeof(DeclaredName));

			declared->is_qualified = previous == '.' && names != NIL;
			declared->is_escaped = token == UIDENT;
			namestrcpy(&declared->name, value.str);
			names = lappend(names, declared);
		}
	}
	scanner_finish(scanner);
	return keep_names(names);
}

/* The objects of one name. Unused fields are zero. */
typedef struct
{
	Oid			type;
	Oid			relation;
	Oid			collation;
	Oid			usable_schema;
} Objects;

static void
find_in_schema(Objects *found, const char *schema_name, const char *name)
{
	Oid			schema = LookupNamespaceNoError(schema_name);
	bool		is_usable;

	if (!OidIsValid(schema))
		return;
	is_usable = DatumGetBool(DirectFunctionCall2(has_schema_privilege_id, ObjectIdGetDatum(schema),
												 CStringGetTextDatum("USAGE")));
	found->usable_schema = is_usable ? schema : InvalidOid;
	found->type = GetSysCacheOid2(TYPENAMENSP, Anum_pg_type_oid, CStringGetDatum(name), ObjectIdGetDatum(schema));
	found->relation = get_relname_relid(name, schema);
}

/* Two results differ if the compiler would find other objects under these names. */
uint64
hash_declared_objects(List *names)
{
	static uint64 unique;
	const char *qualifier = NULL;
	uint64		hash = 0;
	ListCell   *cell;

	foreach(cell, names)
	{
		DeclaredName *declared = lfirst(cell);
		const char *name = NameStr(declared->name);
		Objects		found = {0};

		if (declared->is_escaped)
			return ++unique;
		if (declared->is_qualified)
			find_in_schema(&found, qualifier, name);
		else
		{
			found.type = TypenameGetTypid(name);
			found.relation = RelnameGetRelid(name);
			found.collation = CollationGetCollid(name);
		}
		hash = hash_combine64(hash, hash_bytes_extended((const unsigned char *) &found, sizeof(found), 0));
		qualifier = name;
	}
	return hash;
}

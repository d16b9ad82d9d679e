/*
 * Finds the strings in a function's source that may be a constant such as 'now',
 * whose value is fixed when it is parsed. A false alarm costs only new plans.
 */
#include "postgres.h"

#include <ctype.h>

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
mentions_relative_time(const char *text)
{
	size_t		length;

	for (const char *word = text; *word; word += Max(length, 1))
	{
		/* 'now()' is such a constant too. Elsewhere, that is a call. */
		bool		begins_string = word == text || word[-1] == '\'' || word[-1] == '$';

		length = 0;
		while (isalpha((unsigned char) word[length]) || word[length] == '_')
			length++;
		if (is_time_word(word, length) && (begins_string || word[length] != '('))
			return true;
	}
	return false;
}

static bool
scan_strings(const char *source)
{
	core_yy_extra_type state;
	core_yyscan_t scanner = start_scanner(source, &state);
	core_YYSTYPE value;
	int			location;
	bool		is_found = false;
	/* Whether only words have followed RAISE. Its message is no constant. */
	bool		is_message = false;

	for (int token; !is_found && (token = core_yylex(&value, &location, scanner));)
	{
		is_found = (token == SCONST || token == USCONST) && !is_message && mentions_relative_time(value.str);
		is_message = token == IDENT && (is_message || strcmp(value.str, "raise") == 0);
	}
	scanner_finish(scanner);
	return is_found;
}

/*
 * A source that the scanner rejects counts too: the function may never run, or
 * have a SET clause that changes the syntax of strings. The scanner leaves only
 * garbage in the current memory context, so its errors need no rollback.
 */
bool
has_relative_time(const char *source)
{
	MemoryContext caller = CurrentMemoryContext;
	volatile bool is_found = true;

	if (!mentions_relative_time(source))
		return false;
	PG_TRY();
	{
		is_found = scan_strings(source);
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

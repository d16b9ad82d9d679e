/* What the library's files share. The server's symbols and those of all libraries are in one namespace. */
#include "access/htup.h"
#include "fmgr.h"
#include "nodes/parsenodes.h"
#include "parser/scanner.h"
#include "utils/guc_tables.h"

/* The scanner's tokens. The grammar's header is not installed, and PL/pgSQL relies on these numbers too. */
enum
{
	IDENT = 258,
	UIDENT = 259,
	SCONST = 261,
	USCONST = 262,
};

#pragma GCC visibility push(hidden)

/* quorate_pool.c */
extern struct config_generic *find_setting(const char *name);
extern char *read_source(HeapTuple function);
extern bool is_proxy_statement(void);

/* catalog_stamp.c */
extern void define_catalog_stamp(void);

/* schema_changes.c */
extern void watch_catalogs(void);
extern uint64 count_catalog_changes(void);
extern uint64 count_schema_changes(void);

/* declared_names.c */
extern core_yyscan_t start_scanner(const char *source, core_yy_extra_type *state);
extern List *list_declared_names(const char *source);
extern uint64 hash_declared_objects(List *names);

/* relative_times.c */
extern bool has_relative_time(Query *query, const char *source);
extern bool may_inline_relative_time(const char *source);

/* compiled_functions.c */
extern void init_compiled_functions(void);
extern void note_created_function(Oid function);
extern void begin_call(FmgrInfo *function);
extern void end_call(FmgrInfo *function, bool has_failed);
extern bool is_in_plpgsql_call(void);
extern uint64 hash_parser_settings(void);

/* cached_plans.c */
extern void init_cached_plans(void);
extern void check_sql_plans(void);
extern void expire_plans(void);
extern void expire_plan(void *parser_argument);

#pragma GCC visibility pop

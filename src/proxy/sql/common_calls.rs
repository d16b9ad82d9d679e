//! The calls that a statement can make without counting as a change of its session.

/// Words that may precede a parenthesis: SQL keywords, types, and built-in functions without a side
/// effect. A user's function of the same name is found in the catalogs. Sorted.
#[rustfmt::skip]
pub(super) const STATELESS_CALLS: &[&str] = &[
    "abs", "acos", "age", "all", "and", "any", "array", "array_agg", "array_append", "array_cat",
    "array_dims", "array_fill", "array_length", "array_lower", "array_ndims", "array_position",
    "array_positions", "array_prepend", "array_remove", "array_replace", "array_to_json",
    "array_to_string", "array_upper", "as", "ascii", "asin", "atan", "atan2", "avg", "between",
    "bit_and", "bit_length", "bit_or", "bool_and", "bool_or", "btrim", "by", "cardinality", "case",
    "cast", "cbrt", "ceil", "ceiling", "char", "char_length", "character", "character_length",
    "chr", "coalesce", "concat", "concat_ws", "conflict", "convert_from", "convert_to", "corr",
    "cos", "count", "cube", "cume_dist", "current_database", "current_schema", "current_setting",
    "date", "date_bin", "date_part", "date_trunc", "daterange", "decimal", "decode", "degrees",
    "dense_rank", "distinct", "div", "else", "encode", "every", "except", "exists", "exp",
    "extract", "filter", "first_value", "float", "floor", "format", "from", "gen_random_uuid",
    "generate_series", "generate_subscripts", "greatest", "group", "grouping", "having", "host",
    "ilike", "in", "inet_server_addr", "inet_server_port", "initcap", "int4range", "int8range",
    "intersect", "interval", "isempty", "isfinite", "join", "json_agg", "json_array_elements",
    "json_array_elements_text", "json_array_length", "json_build_array", "json_build_object",
    "json_each", "json_each_text", "json_extract_path", "json_extract_path_text", "json_object",
    "json_object_agg", "json_object_keys", "json_populate_record", "json_populate_recordset",
    "json_strip_nulls", "json_to_record", "json_to_recordset", "json_typeof", "jsonb_agg",
    "jsonb_array_elements", "jsonb_array_elements_text", "jsonb_array_length", "jsonb_build_array",
    "jsonb_build_object", "jsonb_each", "jsonb_each_text", "jsonb_exists", "jsonb_exists_all",
    "jsonb_exists_any", "jsonb_extract_path", "jsonb_extract_path_text", "jsonb_insert",
    "jsonb_object", "jsonb_object_agg", "jsonb_object_keys", "jsonb_path_exists",
    "jsonb_path_match", "jsonb_path_query", "jsonb_path_query_array", "jsonb_path_query_first",
    "jsonb_populate_record", "jsonb_populate_recordset", "jsonb_pretty", "jsonb_set",
    "jsonb_strip_nulls", "jsonb_to_record", "jsonb_to_recordset", "jsonb_typeof",
    "justify_interval", "lag", "last_value", "lateral", "lead", "least", "left", "length", "like",
    "limit", "ln", "log", "log10", "lower", "lpad", "ltrim", "make_date", "make_interval",
    "make_time", "make_timestamp", "make_timestamptz", "materialized", "max", "md5", "min", "mod",
    "mode", "not", "now", "nth_value", "ntile", "nullif", "num_nonnulls", "num_nulls", "numeric",
    "numrange", "octet_length", "offset", "on", "or", "over", "overlaps", "overlay", "percent_rank",
    "percentile_cont", "percentile_disc", "pg_is_in_recovery", "pg_sleep", "phraseto_tsquery", "pi",
    "plainto_tsquery", "position", "pow", "power", "quote_ident", "quote_literal", "quote_nullable",
    "radians", "random", "rank", "regexp_match", "regexp_matches", "regexp_replace",
    "regexp_split_to_array", "regexp_split_to_table", "repeat", "replace", "returning", "reverse",
    "right", "rollup", "round", "row", "row_number", "row_to_json", "rpad", "rtrim", "select",
    "set", "sets", "setweight", "sha256", "sign", "sin", "some", "split_part", "sqrt",
    "starts_with", "statement_timestamp", "stddev", "stddev_pop", "stddev_samp", "string_agg",
    "string_to_array", "strpos", "substr", "substring", "sum", "tan", "then", "time", "timestamp",
    "timestamptz", "timezone", "to_char", "to_date", "to_hex", "to_json", "to_jsonb", "to_number",
    "to_timestamp", "to_tsquery", "to_tsvector", "transaction_timestamp", "translate", "trim",
    "trunc", "ts_headline", "ts_rank", "ts_rank_cd", "tsrange", "tstzrange", "union", "unnest",
    "upper", "using", "values", "var_pop", "var_samp", "varchar", "variance", "varying", "version",
    "websearch_to_tsquery", "when", "where", "width_bucket", "with", "within", "zone",
];

pub(super) fn is_common_call(name: &[u8]) -> bool {
    STATELESS_CALLS.binary_search_by(|known| known.as_bytes().cmp(name)).is_ok()
}

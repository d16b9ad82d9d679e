/* Defines the read-only setting quorate_pool.catalog_stamp. */
extern void define_catalog_stamp(void) __attribute__((visibility("hidden")));

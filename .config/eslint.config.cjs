// Used by scripts/lint-scripts.sh. Paths are relative to the root of the checkout.

const js = require('@eslint/js');
const globals = require('globals');

const webUi = ['src/http/web_ui/**/*.js'];

module.exports = [
  js.configs.recommended,
  { files: webUi, languageOptions: { globals: globals.browser } },
  { ignores: webUi, languageOptions: { globals: globals.node } },
];

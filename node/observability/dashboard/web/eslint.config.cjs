// For all JavaScript of the repository. .ci/dashboard runs it from the top directory.
const js = require('@eslint/js');
const globals = require('globals');

module.exports = [
  js.configs.recommended,
  { files: ['node/observability/dashboard/web/*.js', 'node/observability/dashboard/web/test/*.js'], languageOptions: { globals: globals.browser } },
  { ignores: ['node/observability/dashboard/web/*.js'], languageOptions: { globals: globals.node } },
  { files: ['node/observability/dashboard/web/**'], rules: { 'max-len': ['error', 160], eqeqeq: 'error', 'prefer-const': 'error' } },
  {
    files: ['node/observability/dashboard/web/*.js'],
    // Text of services must never be parsed as HTML.
    rules: { 'no-restricted-properties': ['error', ...['innerHTML', 'outerHTML', 'insertAdjacentHTML'].map((property) => ({ property }))] },
  },
];

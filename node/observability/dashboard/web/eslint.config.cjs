// For all JavaScript of the repository. .ci/dashboard runs it from the top directory.
const js = require('@eslint/js');
const globals = require('globals');

module.exports = [
  js.configs.recommended,
  { files: ['admin/dashboard/*.js', 'admin/dashboard/test/*.js'], languageOptions: { globals: globals.browser } },
  { ignores: ['admin/dashboard/*.js'], languageOptions: { globals: globals.node } },
  { files: ['admin/dashboard/**'], rules: { 'max-len': ['error', 160], eqeqeq: 'error', 'prefer-const': 'error' } },
  {
    files: ['admin/dashboard/*.js'],
    // Text of services must never be parsed as HTML.
    rules: { 'no-restricted-properties': ['error', ...['innerHTML', 'outerHTML', 'insertAdjacentHTML'].map((property) => ({ property }))] },
  },
];

import js from "@eslint/js";

export default [
  js.configs.recommended,

  // The type checker reports undefined names, because it knows the globals of each runtime.
  {rules: {"no-undef": "off"}},

  // The console's files are concatenated, and use each other's top-level declarations.
  {
    files: ["services/gateway/http/console/*.js"],
    languageOptions: {sourceType: "script"},
    rules: {"no-unused-vars": ["error", {vars: "local"}]},
  },
];

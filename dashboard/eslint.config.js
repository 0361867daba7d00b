import js from "@eslint/js";

const HTML_SINKS = "/^(innerHTML|outerHTML|insertAdjacentHTML|dangerouslySetInnerHTML|srcdoc)$/";

export default [
  { ignores: ["public/vendor"] },
  js.configs.recommended,
  {
    rules: {
      // tsc reports undefined names, and knows the globals.
      "no-undef": "off",
      eqeqeq: "error",
      "max-len": ["error", 120],
      "no-shadow": "error",
      "prefer-const": "error",
      "no-restricted-syntax": [
        "error",
        { selector: `Identifier[name=${HTML_SINKS}]`, message: "Text must stay text: use el()." },
        { selector: "CallExpression[callee.name='h'] > Literal:first-child", message: "Create elements with el()." },
      ],
    },
  },
];

// Runs Vercel's AI SDK against the server in the standard variables, and prints what each provider received as JSON.
import { anthropic } from "@ai-sdk/anthropic";
import { openai } from "@ai-sdk/openai";
import { createOpenAICompatible } from "@ai-sdk/openai-compatible";
import { generateText, stepCountIs, streamText, tool } from "ai";
import { z } from "zod";

const { OPENAI_BASE_URL: baseURL, OPENAI_API_KEY: apiKey, OPENAI_MODEL: name, EXO_OUTPUT_TOKENS } = process.env;
const models = {
  anthropic: anthropic(name),
  responses: openai(name),
  chat: openai.chat(name),
  compatible: createOpenAICompatible({ name: "exo", baseURL, apiKey, includeUsage: true })(name),
};
const add = tool({ inputSchema: z.object({ a: z.number(), b: z.number() }), execute: async ({ a, b }) => a + b });
const cases = {
  answer: {},
  loop: { tools: { add }, stopWhen: stepCountIs(3) },
  truncated: { maxOutputTokens: 2 },
  failure: { tools: { add }, prompt: "Break down." },
};

async function streamAll(options) {
  const result = streamText({ ...options, onError() {} });
  for await (const part of result.fullStream) {
    if (part.type === "error") throw part.error;
  }
  return { steps: await result.steps };
}

async function summarize(generate, options) {
  try {
    const { steps } = await generate(options);
    return steps.map((step) => ({
      text: step.text,
      reasoning: step.reasoningText,
      results: step.toolResults.map((result) => result.output),
      finish: step.finishReason,
      tokens: step.usage.outputTokens,
    }));
  } catch (error) {
    return error.message ?? JSON.stringify(error);
  }
}

const results = [];
for (const [provider, model] of Object.entries(models)) {
  for (const [mode, generate] of Object.entries({ whole: generateText, stream: streamAll })) {
    for (const [scenario, options] of Object.entries(cases)) {
      const defaults = { model, prompt: "Add 2 and 3.", maxRetries: 0, maxOutputTokens: Number(EXO_OUTPUT_TOKENS) };
      const providerOptions = { anthropic: { thinking: { type: "adaptive" } } };
      const outcome = await summarize(generate, { ...defaults, providerOptions, ...options });
      results.push({ provider, mode, scenario, outcome });
    }
  }
}
console.log(JSON.stringify(results));

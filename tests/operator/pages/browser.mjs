// A visitor of "Chat in your product" in Chromium: writes in Converse.js, and sees the answer.
//
//   node browser.mjs FOLDER_OF_PACKAGES PORT_OF_PAGE
import { existsSync } from "node:fs";
import { createRequire } from "node:module";
import { delimiter, join } from "node:path";

const [folder, port] = process.argv.slice(2);
/** @type {import("playwright-core")} */
const { chromium } = createRequire(`${folder}/`)("playwright-core");
const browser = await chromium.launch({
  executablePath: (process.env.PATH ?? "").split(delimiter).map((part) => join(part, "chromium")).find(existsSync),
  args: ["--disable-gpu", "--disable-background-networking", "--disable-component-update", "--disable-sync"],
});
try {
  const page = await browser.newPage();
  page.on("pageerror", (error) => console.error(error.message));
  await page.goto(`http://127.0.0.1:${port}/`);
  await page.locator(".chat-textarea").fill("Where is my parcel?");
  await page.locator(".chat-textarea").press("Enter");
  await page.getByText("We will look into: Where is my parcel?").first().waitFor();
} finally {
  await browser.close();
}

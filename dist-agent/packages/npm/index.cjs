/** Finds the program. Each platform has its own package, and npm installs only the one that fits. */

const { name, version, optionalDependencies, homepage } = require("./package.json");

/** Returns the path of the program `dist-agent`, or throws an error that says how to get it. */
exports.programPath = () => {
  const platform = `${process.platform}-${process.arch}`;
  const platforms = Object.keys(optionalDependencies).map((dependency) => dependency.slice(`${name}-`.length));
  if (!platforms.includes(platform)) {
    throw new Error(
      `${name} has no program for ${platform}, only for ${platforms.join(", ")}. Use WSL or a Linux container, or ` +
        `build the program with Rust: see ${homepage}. The client, dist-agent, works without this package.`,
    );
  }
  try {
    return require.resolve(`${name}-${platform}/dist-agent`);
  } catch (cause) {
    throw new Error(
      `the optional dependency ${name}-${platform}@${version}, which has the program, is not installed. Run ` +
        "`npm install --include=optional` on this machine; do not copy node_modules from another platform.",
      { cause },
    );
  }
};

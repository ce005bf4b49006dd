// The theme searches for every word as a prefix, so the "I" in a question would match "Ingress" and "Install".
// This script removes such words from each query on its way to the search worker.
{
  const FILLER = new Set(
    ("a an and are be can do does for from how i if in into is it me my of on or should the there to what " +
      "when where which why will with").split(" "),
  );
  const post = Worker.prototype.postMessage;
  Worker.prototype.postMessage = function (message) {
    if (typeof message.data === "string") {
      const words = message.data.split(/[\s?]+/).filter((word) => !FILLER.has(word.toLowerCase()));
      message = { ...message, data: words.join(" ").trim() || message.data };
    }
    return post.call(this, message);
  };
}

// Browsers do not start web workers on pages that are opened from disk, and the search runs in one. On such
// pages, this replacement runs the worker's script in a hidden frame. The name of this file tells the offline
// plugin not to load a library for the same purpose from the internet.
if (location.protocol === "file:") {
  window.Worker = class {
    constructor(url) {
      this.frame = document.createElement("iframe");
      this.frame.hidden = true;
      this.frame.srcdoc = `<script src="${url}"></script>`;
      this.scope = new Promise((resolve) => {
        this.frame.onload = () => {
          this.frame.contentWindow.postMessage = (data) => this.onmessage?.({ data: structuredClone(data) });
          resolve(this.frame.contentWindow);
        };
      });
      document.body.append(this.frame);
    }

    async postMessage(data) {
      (await this.scope).onmessage({ data: structuredClone(data) });
    }

    terminate() {
      this.frame.remove();
    }
  };
}

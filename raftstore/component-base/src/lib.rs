//! What every Xebec process needs: backoff, supervised tasks and child processes, and the size of the host.

package packages

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"muster.internal/internal/sys/ctxtime"
)

// slowScriptTime is how long a package's script runs at least before WatchScripts names it.
const slowScriptTime = 15 * time.Second

// WatchScripts calls waitFor with each script of a package for which dpkg waits a long time, and with "" once
// that has ended, until ctx ends. Only a person can tell a script that hangs from one that works, so the text
// says how to end it.
func WatchScripts(ctx context.Context, waitFor func(what string)) {
	var previous, named packageScript
	for ctx.Err() == nil {
		script := findRunningScript("/proc")
		switch isSlow := script.pid != 0 && script == previous; {
		case script == named:
		case isSlow:
			waitFor(fmt.Sprintf("the %s script of package %s (if that hangs, run kill %d on the node)", script.name, script.owner, script.pid))
			named = script
		case named.pid != 0:
			waitFor("")
			named = packageScript{}
		}
		previous = script
		ctxtime.Sleep(ctx, slowScriptTime)
	}
	if named.pid != 0 {
		waitFor("")
	}
}

// A packageScript is a process that dpkg has started to run a package's script, such as postinst.
type packageScript struct {
	pid         int
	name, owner string
}

// findRunningScript returns the script for which dpkg is waiting, or the zero value. proc is the path of /proc.
func findRunningScript(proc string) packageScript {
	read := func(pid, name string) string {
		text, _ := os.ReadFile(filepath.Join(proc, pid, name)) // the process may have ended
		return string(text)
	}
	entries, _ := os.ReadDir(proc)
	for _, entry := range entries {
		pid, err := strconv.Atoi(entry.Name())
		if err != nil {
			continue
		}
		// Check the parent, because the daemons that a script starts inherit its environment.
		parent := findValue(read(entry.Name(), "status"), "\n", "PPid:\t")
		if read(parent, "comm") != "dpkg\n" {
			continue
		}
		environment := read(entry.Name(), "environ")
		if name := findValue(environment, "\x00", "DPKG_MAINTSCRIPT_NAME="); name != "" {
			return packageScript{pid: pid, name: name, owner: findValue(environment, "\x00", "DPKG_MAINTSCRIPT_PACKAGE=")}
		}
	}
	return packageScript{}
}

// findValue splits text at separator, and returns the rest of the first part that begins with prefix, or "".
func findValue(text, separator, prefix string) string {
	for part := range strings.SplitSeq(text, separator) {
		if value, found := strings.CutPrefix(part, prefix); found {
			return value
		}
	}
	return ""
}

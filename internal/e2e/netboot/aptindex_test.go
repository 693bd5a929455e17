package netboot

import (
	"context"
	"crypto/sha256"
	"fmt"
	"io"
	"net/http"
	"os/exec"
	"strings"
	"testing"
)

// aptIndexes holds the unsigned Release and Packages files of Debian archives, by URL.
type aptIndexes map[string]string

// filterAptIndexes returns this system's Debian indexes, reduced to some packages and their
// dependencies. An image built on this system has the same sources.
func filterAptIndexes(t *testing.T, ctx context.Context, names ...string) aptIndexes {
	t.Helper()
	output := func(program string, args ...string) string {
		t.Helper()
		var stderr strings.Builder
		c := exec.CommandContext(ctx, program, args...)
		c.Stderr = &stderr
		out, err := c.Output()
		if err != nil {
			t.Fatalf("%s: %v: %s", c, err, &stderr)
		}
		return string(out)
	}
	keep := map[string]bool{} // by the first line of a package's stanza
	for line := range strings.Lines(output("apt-cache", append([]string{"depends", "--recurse", "--important"}, names...)...)) {
		if !strings.HasPrefix(line, " ") {
			keep["Package: "+strings.TrimSpace(line)] = true
		}
	}

	const packagesPath = "main/binary-amd64/Packages"
	indexes := aptIndexes{}
	for line := range strings.Lines(output("apt-get", "indextargets", "--format", "$(REPO_URI) $(RELEASE) $(FILENAME)",
		"Created-By: Packages", "Origin: Debian", "Component: main", "Architecture: amd64")) {
		var archive, suite, file string
		if _, err := fmt.Sscan(line, &archive, &suite, &file); err != nil {
			t.Fatalf("cannot parse the apt index target %q: %v", line, err)
		}
		var packages string
		for stanza := range strings.SplitSeq(output("/usr/lib/apt/apt-helper", "cat-file", file), "\n\n") {
			if first, _, _ := strings.Cut(stanza, "\n"); keep[first] {
				packages += stanza + "\n\n"
			}
		}
		dir := archive + "dists/" + suite + "/"
		indexes[dir+packagesPath] = packages
		indexes[dir+"Release"] = fmt.Sprintf("Codename: %s\nDate: Sat, 01 Jan 2000 00:00:00 UTC\nArchitectures: amd64\nComponents: main\nSHA256:\n %x %d %s\n",
			suite, sha256.Sum256([]byte(packages)), len(packages), packagesPath)
	}
	if len(indexes) == 0 {
		t.Fatal("apt has no Debian package lists on this system: run apt-get update")
	}
	return indexes
}

// overlay returns a handler that serves the indexes, hides the mirror's own, and passes
// all other requests to mirror.
func (x aptIndexes) overlay(mirror http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if body, ok := x["http://"+r.Host+r.URL.Path]; ok {
			io.WriteString(w, body)
		} else if strings.Contains(r.URL.Path, "/dists/") {
			http.NotFound(w, r)
		} else {
			mirror.ServeHTTP(w, r)
		}
	})
}

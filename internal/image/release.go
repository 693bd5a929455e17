package image

import (
	"bytes"
	"context"
	"fmt"
	"os"
	"os/exec"
	"slices"
	"strings"
)

// Releases lists the Debian releases that an image can be built from, oldest first.
var Releases = []string{"bookworm", "trixie"}

// defaultRelease returns the release named by the text of os-release(5), or the newest
// one if images cannot be built from that.
func defaultRelease(osRelease string) string {
	for line := range strings.Lines(osRelease) {
		v, ok := strings.CutPrefix(strings.TrimSpace(line), "VERSION_CODENAME=")
		if v = strings.Trim(v, `"`); ok && slices.Contains(Releases, v) {
			return v
		}
	}
	return Releases[len(Releases)-1]
}

// components returns the parts of the Debian archive that the build and the image's
// nodes use, whichever the build machine has enabled.
func (o Options) components() []string {
	if o.ZFS == "openzfs" {
		return []string{"main", "contrib", "non-free-firmware"}
	}
	return []string{"main", "non-free-firmware"}
}

// aptSources returns the sources.list lines for the image's release, on o.Mirror or
// else on this system's Debian mirrors.
func (o Options) aptSources(ctx context.Context) ([]string, error) {
	if o.Mirror != "" {
		return o.sourcesOn([]string{o.Release + " " + o.Mirror}), nil
	}
	archives, err := systemArchives(ctx, "$(CODENAME) $(REPO_URI)", "Created-By: Packages", "Component: main", "Origin: Debian")
	if err != nil {
		return nil, err
	}
	return o.sourcesOn(archives), nil
}

// publicArchives is used on a system whose apt knows no Debian mirror, such as a new
// container.
var publicArchives = []string{"stable http://deb.debian.org/debian/", "stable-updates http://deb.debian.org/debian/",
	"stable-security http://deb.debian.org/debian-security/"}

// sourcesOn translates archives of any release, given as "CODENAME URI", into
// sources.list lines for the image's release. It omits backports and proposed updates.
func (o Options) sourcesOn(archives []string) []string {
	var lines []string
	hasRelease := false
	for _, a := range archives {
		codename, uri, _ := strings.Cut(a, " ")
		suite := o.Release
		switch _, pocket, _ := strings.Cut(codename, "-"); pocket {
		case "":
			hasRelease = true
		case "updates", "security":
			suite += "-" + pocket
		default:
			continue
		}
		lines = append(lines, fmt.Sprintf("deb %s %s %s", firstMirror(uri), suite, strings.Join(o.components(), " ")))
	}
	if !hasRelease {
		return o.sourcesOn(publicArchives)
	}
	slices.Sort(lines)
	return slices.Compact(lines)
}

// firstMirror resolves a URI that names a local list of mirrors, as Debian's cloud
// images have. The list would be missing on a node.
func firstMirror(uri string) string {
	file, ok := strings.CutPrefix(uri, "mirror+file:")
	if !ok {
		return uri
	}
	list, _ := os.ReadFile(strings.TrimSuffix(file, "/"))
	for line := range strings.Lines(string(list)) {
		if f := strings.Fields(line); len(f) > 0 && mirrorURL.MatchString(f[0]) {
			return f[0]
		}
	}
	return uri
}

// systemArchives returns this system's apt sources in the given format, without
// duplicates.
func systemArchives(ctx context.Context, format string, which ...string) ([]string, error) {
	c := exec.CommandContext(ctx, "apt-get", append([]string{"indextargets", "--format", format}, which...)...)
	c.Env = append(os.Environ(), "LC_ALL=C")
	var stderr bytes.Buffer
	c.Stderr = &stderr
	out, err := c.Output()
	if err != nil {
		return nil, fmt.Errorf("listing this system's apt sources: %s (%w)", firstError(stderr.String()), err)
	}
	lines := strings.Split(strings.TrimSpace(string(out)), "\n")
	slices.Sort(lines)
	return slices.DeleteFunc(slices.Compact(lines), func(l string) bool { return l == "" }), nil
}

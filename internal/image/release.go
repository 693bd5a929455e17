package image

import (
	"bytes"
	"context"
	"fmt"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strings"
)

// Releases lists the Debian releases that an image can be built from, oldest first.
var Releases = []string{"bookworm", "trixie"}

// osVersions holds the VERSION_ID of each release.
var osVersions = map[string]string{"bookworm": "12", "trixie": "13"}

// DefaultRelease is the Debian release on which all shipped modules run.
const DefaultRelease = "trixie"

// components returns the parts of the Debian archive that the build and the image's
// nodes use. They do not depend on the components that the build machine has enabled.
func (o Options) components() []string {
	if o.ZFS == "openzfs" {
		return []string{"main", "contrib", "non-free-firmware"}
	}
	return []string{"main", "non-free-firmware"}
}

// Mirrors says where packages come from. The zero value selects this system's apt sources.
type Mirrors struct {
	Mirror string // URL of the Debian archive, with the release and its updates
	// SecurityMirror is the URL of the security archive, or noSecurityMirror. If only Mirror is set,
	// the default is Mirror with debian-security in place of debian, as on Debian's own mirrors.
	SecurityMirror string
}

// noSecurityMirror, as Mirrors.SecurityMirror, builds an image from the Debian release alone,
// without security fixes and other updates.
const noSecurityMirror = "none"

var debianDir = regexp.MustCompile(`^(https?://[^/]+(?:/.*)?/debian)(/.*)?$`)

// aptSources returns the sources.list lines for the image's release.
func (o Options) aptSources(ctx context.Context) ([]string, error) {
	if o.Mirror != "" {
		// "stable" is only a placeholder: sourcesOn replaces it with the image's release.
		archives := []string{"stable " + o.Mirror, "stable-updates " + o.Mirror}
		if m := debianDir.FindStringSubmatch(o.Mirror); m != nil {
			archives = append(archives, "stable-security "+m[1]+"-security"+m[2])
		}
		return o.sourcesOn(archives), nil
	}
	archives, err := systemArchives(ctx, "$(CODENAME) $(REPO_URI)", "Created-By: Packages", "Component: main", "Origin: Debian")
	if err != nil {
		return nil, err
	}
	return o.sourcesOn(archives), nil
}

// DefaultMirrors returns the URLs of the archives that an image and its nodes use unless Mirrors names others.
func DefaultMirrors(ctx context.Context) (urls []string, err error) {
	sources, err := Options{Release: DefaultRelease}.aptSources(ctx)
	for _, line := range sources {
		urls = append(urls, strings.Fields(line)[1])
	}
	return urls, err
}

// checkSources reports where packages will come from. It fails if the sources lack the security
// archive, unless o.SecurityMirror is noSecurityMirror.
func (o Options) checkSources(ctx context.Context, logf func(string, ...any)) error {
	sources, err := o.aptSources(ctx)
	if err != nil {
		return err
	}
	for _, line := range sources {
		logf("package source: %s", line)
	}
	if o.SecurityMirror == noSecurityMirror {
		logf("warning: this image lacks Debian's security updates, and its nodes will not find them")
		return nil
	}
	if !slices.ContainsFunc(sources, func(l string) bool { return strings.Contains(l, " "+o.Release+"-security ") }) {
		return fmt.Errorf("cannot build the image: its package sources lack %s-security; name that archive with "+
			"muster image build --security-mirror URL, or go without security updates with muster image build --security-mirror none", o.Release)
	}
	return nil
}

// publicArchives is used on a system whose apt knows no Debian mirror, such as a new
// container.
var publicArchives = []string{"stable http://deb.debian.org/debian/", "stable-updates http://deb.debian.org/debian/",
	"stable-security http://deb.debian.org/debian-security/"}

// sourcesOn translates archives of any release, given as "CODENAME URI", into
// sources.list lines for the image's release. It omits backports and proposed updates.
func (o Options) sourcesOn(archives []string) []string {
	var lines []string
	add := func(uri, suite string) {
		lines = append(lines, fmt.Sprintf("deb %s %s %s", uri, suite, strings.Join(o.components(), " ")))
	}
	if o.SecurityMirror != "" && o.SecurityMirror != noSecurityMirror {
		add(o.SecurityMirror, o.Release+"-security")
	}
	hasRelease := false
	for _, a := range archives {
		codename, uri, _ := strings.Cut(a, " ")
		suite := o.Release
		_, pocket, _ := strings.Cut(codename, "-") // such as "security" in trixie-security
		switch {
		case pocket == "":
			hasRelease = true
		case pocket == "updates" && o.SecurityMirror != noSecurityMirror, pocket == "security" && o.SecurityMirror == "":
			suite += "-" + pocket
		default:
			continue
		}
		add(firstMirror(uri), suite)
	}
	if !hasRelease {
		return o.sourcesOn(publicArchives)
	}
	slices.Sort(lines)
	return slices.Compact(lines)
}

// firstMirror returns uri or, if that names a local list of mirrors, the list's first URL. Debian's cloud
// images use such lists. A node could not use that URI, because it lacks the file.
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

// systemArchives lists this system's apt sources with "apt-get indextargets", in the given format and
// without duplicates. The remaining arguments are that command's filters, such as "Origin: Debian".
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

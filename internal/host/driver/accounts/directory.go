package accounts

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"muster.internal/api/resource"
	"muster.internal/internal/host/tool"
)

// nssDatabases maps the kinds of account to their databases in nsswitch.conf(5).
var nssDatabases = map[resource.Kind]string{resource.KindUser: "passwd", resource.KindGroup: "group"}

// lookupTimeout limits the wait for a directory service.
const lookupTimeout = 10 * time.Second

// isResolved reports whether the machine finds a user or group in any source that nsswitch.conf lists. A source
// that does not answer counts as not having it; checkDirectoriesAnswer notices such a source.
func isResolved(ref resource.Ref) bool {
	out := &tool.Tail{Limit: 1 << 20} // a group can have thousands of members
	err := tool.RunTo(out, []string{"getent", "--", nssDatabases[ref.Kind()], ref.Key()}, lookupTimeout, nil)
	// getent takes a name that consists of digits for an ID, so check which account it has found.
	return err == nil && strings.HasPrefix(out.String(), ref.Key()+":")
}

// checkNotInDirectory returns an error if a declared user or group, which the local files lack, exists all the
// same. The agent can neither create such an account nor call it absent.
func (d *Driver) checkNotInDirectory(ref resource.Ref) error {
	isDeclared := slices.ContainsFunc(d.declared, func(r resource.Resource) bool { return r.Ref() == ref })
	if !isDeclared || !isResolved(ref) {
		return nil
	}
	return fmt.Errorf("the %s %s comes from a directory service, such as LDAP, and the agent manages only local accounts; "+
		"change it there, and remove it from the declaration", ref.Kind(), ref.Key())
}

// checkDirectoriesAnswer returns an error if a directory service cannot say whether it has an account of
// this kind. A local account that is created then could hide the directory's account of the same name.
func (d *Driver) checkDirectoriesAnswer(kind resource.Kind) error {
	for _, source := range d.directorySources(nssDatabases[kind]) {
		if !answers(nssDatabases[kind], source) {
			return fmt.Errorf("not created, because the directory service %q does not answer, and may have a %s of this name; "+
				"repair that service, or remove it from /etc/nsswitch.conf", source, kind)
		}
	}
	return nil
}

// directorySources returns the directory services that nsswitch.conf lists for a database.
func (d *Driver) directorySources(database string) (sources []string) {
	directories := []string{"ldap", "nis", "winbind"}
	// Several distributions list sss on machines that have never configured SSSD.
	snippets, _ := filepath.Glob(filepath.Join(d.etcDir, "sssd/conf.d/*.conf")) // the pattern is valid
	if len(snippets) > 0 || hasContent(filepath.Join(d.etcDir, "sssd/sssd.conf")) {
		directories = append(directories, "sss")
	}
	text, _ := os.ReadFile(filepath.Join(d.etcDir, "nsswitch.conf")) // without the file, only local accounts exist
	for line := range strings.Lines(string(text)) {
		line, _, _ = strings.Cut(line, "#")
		if list, found := strings.CutPrefix(strings.TrimSpace(line), database+":"); found {
			sources = strings.Fields(list)
		}
	}
	return slices.DeleteFunc(sources, func(source string) bool { return !slices.Contains(directories, source) || !d.hasNSSModule(source) })
}

// libraryDirs has patterns for the directories in which distributions install the modules of the name service switch.
var libraryDirs = []string{"/lib*", "/lib/*-linux-*", "/usr/lib*", "/usr/lib/*-linux-*", "/usr/local/lib*"}

// hasNSSModule reports whether the module for a source of accounts is installed. Without it, the source is only
// a leftover in nsswitch.conf: it never answers, and has no account that could be hidden.
func (d *Driver) hasNSSModule(source string) bool {
	return slices.ContainsFunc(d.libraryDirs, func(dir string) bool {
		found, _ := filepath.Glob(dir + "/libnss_" + source + ".so.2") // the pattern is valid
		return len(found) > 0
	})
}

// answers reports whether a source of accounts is available. getent exits with the same status for a
// missing account as for a failed lookup. So answers looks up root, with actions under which the lookup
// reaches the local files, and succeeds, only if the source has given an answer.
func answers(database, source string) bool {
	sources := source + " [UNAVAIL=return TRYAGAIN=return] files"
	_, err := tool.Run([]string{"getent", "--service", sources, database, "root"}, lookupTimeout, nil)
	return err == nil || errors.Is(err, exec.ErrNotFound) // a machine without getent cannot be checked
}

// Package accounts applies users, groups and the users' SSH keys.
package accounts

import (
	"errors"
	"fmt"
	"os/exec"
	"slices"
	"strings"
	"time"

	"muster.internal/api/resource"
	"muster.internal/internal/host/passwd"
	"muster.internal/internal/host/tool"
)

// A Driver manages user and group resources with the tools of shadow-utils.
type Driver struct {
	Remarks tool.Remarks // by user

	users, groups *passwd.Cache
	originals     string                // the directory for backups of SSH keys
	declared      []resource.Resource   // the resources being applied, which Expect sets
	revoked       []resource.Revocation // the access that declarations have taken away, which Expect sets
	sshdDir       string                // the directory of sshd's configuration
}

// New returns a driver. The argument originals names the directory for backups of SSH keys.
func New(originals string, users, groups *passwd.Cache) *Driver {
	return &Driver{users: users, groups: groups, originals: originals, sshdDir: "/etc/ssh"}
}

// Expect sets the declaration that is about to be applied.
func (d *Driver) Expect(declaration *resource.Declaration) {
	d.declared, d.revoked = declaration.Resources, declaration.Revoked
}

// accountToolTimeout allows for usermod, which visits every file in a home directory
// when the user's ID changes.
const accountToolTimeout = 10 * time.Minute

// Exit statuses of the tools of shadow-utils, such as useradd and userdel.
const (
	exitIDInUse  = 4
	exitUserBusy = 8
)

// run runs a tool that changes accounts, and then drops the cached account files.
func (d *Driver) run(command ...string) error {
	defer d.users.Forget()
	defer d.groups.Forget()
	out, err := tool.Run(command, accountToolTimeout, nil)
	if errors.Is(err, exec.ErrNotFound) {
		return fmt.Errorf("%s is not installed; declare the package passwd or shadow-utils earlier", command[0])
	}
	if err != nil {
		return tool.WithOutput(fmt.Errorf("%s: %w", command[0], err), strings.TrimPrefix(out, command[0]+": "))
	}
	return nil
}

// lookupTimeout limits the wait for a directory service.
const lookupTimeout = 10 * time.Second

// isResolved reports whether the machine finds a user or group in any source that nsswitch.conf lists. A source
// that does not answer counts as not having it, so that a local account can be created during an outage.
func isResolved(ref resource.Ref) bool {
	database := "passwd"
	if ref.Kind() == resource.KindGroup {
		database = "group"
	}
	out := &tool.Tail{Limit: 1 << 20} // a group can have thousands of members
	err := tool.RunTo(out, []string{"getent", "--", database, ref.Key()}, lookupTimeout, nil)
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

func exitedWith(err error, status int) bool {
	var exit *exec.ExitError
	return errors.As(err, &exit) && exit.ExitCode() == status
}

// Package accounts applies users, groups and the users' SSH keys.
package accounts

import (
	"errors"
	"fmt"
	"os/exec"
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
	etcDir        string                // the directory of nsswitch.conf
	libraryDirs   []string              // patterns for the directories of the modules that nsswitch.conf names
	sshdDir       string                // the directory of sshd's configuration
}

// New returns a driver. The argument originals names the directory for backups of SSH keys.
func New(originals string, users, groups *passwd.Cache) *Driver {
	return &Driver{users: users, groups: groups, originals: originals, etcDir: "/etc", libraryDirs: libraryDirs, sshdDir: "/etc/ssh"}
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

func exitedWith(err error, status int) bool {
	var exit *exec.ExitError
	return errors.As(err, &exit) && exit.ExitCode() == status
}

package accounts

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"muster.internal/api/resource"
	"muster.internal/internal/host/tool"
)

// CheckKeysFile returns an error if sshd does not read the file that has the user's declared keys. Neither
// adding nor revoking a key has any effect then.
func (d *Driver) CheckKeysFile(want *resource.User) error {
	if !d.mayMoveKeys() {
		return nil
	}
	u, err := d.findUser(want.Name)
	if err != nil {
		return err
	}
	if u == nil {
		return nil
	}
	out := &tool.Tail{Limit: 1 << 20}
	command := []string{"sshd", "-T", "-f", filepath.Join(d.sshdDir, "sshd_config"), "-C", "user=" + u.name}
	if tool.RunTo(out, command, lookupTimeout, nil) != nil {
		return nil // sshd is missing or cannot start, so it reads no keys at all
	}
	return u.checkKeysSetting(out.String(), len(want.SSHKeys) > 0)
}

// mayMoveKeys reports whether sshd's configuration names a file of keys other than the usual one. It
// saves running sshd for each user on most machines.
func (d *Driver) mayMoveKeys() bool {
	files, _ := filepath.Glob(filepath.Join(d.sshdDir, "sshd_config.d/*")) // the pattern is valid
	for _, file := range append(files, filepath.Join(d.sshdDir, "sshd_config")) {
		text, _ := os.ReadFile(file) // sshd cannot use an unreadable file either
		for line := range strings.Lines(string(text)) {
			line = strings.ToLower(strings.TrimSpace(line))
			if strings.HasPrefix(line, "authorizedkeysfile") && !slices.Contains(strings.Fields(line), ".ssh/authorized_keys") {
				return true
			}
		}
	}
	return false
}

// checkKeysSetting does the work of CheckKeysFile, given the output of "sshd -T".
func (u *localUser) checkKeysSetting(config string, hasKeys bool) error {
	setting := regexp.MustCompile(`(?mi)^authorizedkeysfile (.*)`).FindStringSubmatch(config)
	if setting == nil {
		return nil
	}
	managed := filepath.Join(u.sshDir(), keysName)
	tokens := strings.NewReplacer("%%", "%", "%h", u.home, "%u", u.name, "%U", strconv.Itoa(u.uid), "~/", u.home+"/")
	matters := hasKeys
	for _, file := range strings.Fields(setting[1]) {
		file = tokens.Replace(file)
		if !filepath.IsAbs(file) {
			file = filepath.Join(u.home, file)
		}
		if filepath.Clean(file) == managed {
			return nil
		}
		if info, err := os.Stat(file); err == nil && info.Size() > 0 {
			matters = true
		}
	}
	if !matters {
		return nil // the user is to have no keys, and has none
	}
	return fmt.Errorf("ssh_keys neither grants nor revokes access, because sshd reads %s and not %s; "+
		"declare that file instead, or change AuthorizedKeysFile", setting[1], managed)
}

package turncheck

import (
	"cmp"
	"path"
	"regexp"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/api/resource"
)

// Kernels describes the kernels that a machine can boot from its own file systems. Each is named by its
// release, as from uname -r.
type Kernels struct {
	Running string
	// Installed is empty in a container, on a node with one of muster's images, and if /boot is not mounted.
	Installed []string
	// Newest is the newest installed kernel of the running kernel's flavor, or else Running.
	Newest string
	// Loader is the text of the boot loader's configuration files and variables, or "" if none was found.
	Loader string
}

// defaultEntry returns the name or number of the entry that the boot loader starts next, or "" for its first.
func (k Kernels) defaultEntry() string {
	var once, saved, configured string
	for line := range strings.Lines(k.Loader) {
		statement := strings.TrimSpace(line)
		for _, setting := range []struct {
			text, prefix string
			value        *string
		}{
			{line, "next_entry=", &once}, {line, "saved_entry=", &saved}, // grubenv; an indented line is in a function of grub.cfg
			{statement, "set default=", &configured}, // grub.cfg
			{statement, "default ", &configured},     // systemd-boot
		} {
			if value, found := strings.CutPrefix(setting.text, setting.prefix); found {
				*setting.value = strings.Trim(value, "\"' \n")
			}
		}
	}
	switch {
	case once != "":
		return once
	case configured == "${saved_entry}":
		return saved
	}
	return configured
}

// next returns the kernel of the next boot, or "" if the boot loader's default entry does not reveal it.
func (k Kernels) next() string {
	entry := k.defaultEntry()
	if release := k.namedIn(entry); release != "" {
		return release
	}
	isFirst := entry == "" || entry == "0" || strings.HasPrefix(entry, "gnulinux-simple-")
	switch {
	case isFirst && strings.Contains(k.Loader, k.Newest):
		// GRUB_TOP_LEVEL, or a custom entry, can put another kernel before the newest.
		return cmp.Or(k.namedIn(firstGRUBEntry.FindString(k.Loader)), k.Newest)
	case isFirst, strings.HasSuffix(entry, "*"):
		return k.Newest
	}
	return ""
}

// firstGRUBEntry matches an entry in the top level of GRUB's menu, up to the line that loads its kernel.
var firstGRUBEntry = regexp.MustCompile(`(?m)^menuentry .*\n(?:[ \t].*\n)*?[ \t]+linux(?:efi|16)?[ \t].*`)

// namedIn returns the installed kernel whose release is in text, or "".
func (k Kernels) namedIn(text string) (release string) {
	for _, installed := range k.Installed {
		if strings.Contains(text, installed) && len(installed) > len(release) { // one release can be a prefix of another
			release = installed
		}
	}
	return release
}

// Old returns the installed kernels other than the running one, that of the next boot and the two newest, oldest
// first. It returns none if the kernel of the next boot is unknown.
func (k Kernels) Old() []string {
	const keptNewest = 2
	releases := slices.Clone(k.Installed)
	slices.SortFunc(releases, func(a, b string) int { return resource.CompareVersions("", a, b) })
	releases = slices.Compact(releases)
	next := k.next()
	if next == "" || len(releases) <= keptNewest {
		return nil
	}
	// next does not trust a menu that lacks the newest kernel, but GRUB does.
	needed := []string{k.Running, next, k.namedIn(firstGRUBEntry.FindString(k.Loader))}
	isNeeded := func(release string) bool { return slices.Contains(needed, release) }
	return slices.DeleteFunc(releases[:len(releases)-keptNewest], isNeeded)
}

// An Initramfs describes the initial RAM file system of one kernel.
type Initramfs struct {
	Path    string
	Rebuild string // the command that builds it again
	// Missing is set if the file does not exist. IsUsual is set if another installed kernel has such a file.
	Missing, IsUsual bool
	// HasBooted is set if the running kernel was started with the file as it is now.
	HasBooted bool
	// Damage says why the file is, or is likely to be, incomplete. Unread says why it could not be examined.
	Damage, Unread string
}

// Kernel judges whether the kernel of the next boot has a boot entry and a readable initramfs. It calls
// readInitramfs at most once, with that kernel's release.
func (c *Check) Kernel(k Kernels, readInitramfs func(release string) Initramfs) {
	const name = api.RequireKernel
	c.requirement(name)
	next := k.next()
	switch {
	case len(k.Installed) == 0:
		c.Unchecked(name, "it boots no kernel from /boot")
		return
	case next == "":
		c.Unchecked(name, "the boot loader's default entry, %q, names no installed kernel", k.defaultEntry())
		return
	case !slices.Contains(k.Installed, next):
		c.Unchecked(name, "its kernel, %s, is not installed in /boot", next)
		return
	}

	hasEntry := func(release string) bool { return strings.Contains(k.Loader, release) }
	switch {
	case hasEntry(next):
	case next != k.Running && hasEntry(k.Running): // these are the files from which the machine has booted
		c.fault(name, "boot-entry:"+next, "kernel %s has no boot entry; update the boot loader's menu, for example with update-grub", next)
	default:
		c.Unchecked(name, "no entry of GRUB or systemd-boot was found for kernel %s", next)
	}

	const remedy = "free some space in /boot, and run "
	file := readInitramfs(next)
	isExpected := strings.Contains(k.Loader, path.Base(file.Path)) || file.IsUsual && next != k.Running
	switch {
	case file.HasBooted:
	case file.Missing && !isExpected:
		c.Unchecked(name, "%s does not exist, but the machine may not need it", file.Path)
	case file.Missing:
		c.fault(name, file.Path, "%s is missing; %s", file.Path, remedy+file.Rebuild)
	case file.Damage != "":
		c.fault(name, file.Path, "it may not boot with %s: %s; %s", file.Path, file.Damage, remedy+file.Rebuild)
	case file.Unread != "":
		c.Unchecked(name, "%s was not read: %s", file.Path, file.Unread)
	}
}

package resource

import (
	"errors"
	"fmt"
	"path"
	"slices"
	"strings"
	"time"
)

// forbiddenPaths lists the paths that declarations cannot manage: the kernel's file systems
// and the agent's own state.
var forbiddenPaths = []string{"/proc", "/sys", "/dev", "/var/lib/muster-host"}

var (
	filesystems     = []string{"xfs", "ext4", "btrfs"}
	restartPolicies = []string{"", "no", "on-failure", "always", "unless-stopped"}
)

// A reportFunc reports a validation error in one field.
type reportFunc func(field, format string, args ...any)

// Validate validates a declaration that was decoded rather than parsed, and returns all
// errors joined. It also expands unit names to their full form. Unknown resources are
// skipped.
func (d *Declaration) Validate() error { return errors.Join(d.validate()...) }

func (d *Declaration) validate() (errs []error) {
	at := -1 // index of the resource being validated, or -1
	report := func(field, format string, args ...any) {
		if at >= 0 {
			field = d.describePosition(at) + ": " + field
		}
		errs = append(errs, fmt.Errorf("%s: %s", field, fmt.Sprintf(format, args...)))
	}
	if d.Generation < 0 {
		report("generation", "must not be negative")
	}
	if d.Confirm != "" {
		checkDuration(d.Confirm, maxConfirm, "confirm", report)
	}
	for name := range d.Values {
		if !valueName.matches(name) || slices.Contains(factNames, name) {
			report("values", "invalid name %q: use lowercase letters, digits, dots and underscores, and not the name of a fact", name)
		}
	}
	if len(d.Resources) > MaxResources {
		report("resources", "more than %d entries", MaxResources)
	}
	earlier := make(map[Ref]int, len(d.Resources))
	paths := d.indexPaths()
	for i := range d.Resources {
		r := &d.Resources[i]
		at = i
		if kinds := r.countKinds(); kinds != 1 && r.Unknown == nil {
			report("kind", "must have exactly one of file, directory, package, service, container, action and disk, but has %d", kinds)
			continue
		}
		if r.Service != nil {
			r.Service.Name = UnitName(r.Service.Name)
		}
		r.validateFields(d.Values, report)
		ref := r.Ref()
		if first, twice := earlier[ref]; twice {
			report(keyField(r.Kind()), "resource %d already declares %s", first+1, ref)
		} else if first := paths[r.Path()]; r.Path() != "" && first != i {
			report(keyField(r.Kind()), "resource %d already uses this path", first+1)
		}
		d.checkRefs("after", r.After, i, earlier, report)
		d.checkRefs(string(r.Kind())+".restart_on", r.RestartOn(), i, earlier, report)
		d.checkParents(i, paths, report)
		earlier[ref] = i
	}
	at = -1
	d.checkHealthChecks(report)
	return errs
}

func (r *Resource) countKinds() int {
	n := 0
	for _, is := range []bool{r.File != nil, r.Directory != nil, r.Package != nil, r.Service != nil, r.Container != nil, r.Action != nil, r.Disk != nil, r.PoolMember != nil, r.FormerMember != nil} {
		if is {
			n++
		}
	}
	return n
}

func keyField(k Kind) string {
	if k == KindFile || k == KindDirectory || k == KindDisk {
		return string(k) + ".path"
	}
	if k == KindPoolMember || k == KindFormerMember {
		return string(k) + ".identity"
	}
	return string(k) + ".name"
}

// UnitName returns a systemd unit name with ".service" appended if it has no suffix.
func UnitName(name string) string {
	if name == "" || strings.Contains(name, ".") {
		return name
	}
	return name + ".service"
}

// Path returns the path of a file, directory or disk mount, and "" for other kinds.
func (r *Resource) Path() string {
	if k := r.Kind(); k == KindFile || k == KindDirectory || k == KindDisk {
		return r.key()
	}
	return ""
}

// checkRefs verifies that each referenced resource is declared earlier.
func (d *Declaration) checkRefs(field string, refs []Ref, i int, earlier map[Ref]int, report reportFunc) {
	for k, ref := range refs {
		if ref.Kind() == KindService {
			ref = NewRef(KindService, UnitName(ref.Key()))
			refs[k] = ref
		}
		if _, is := earlier[ref]; is {
			continue
		}
		if d.Find(ref) != nil {
			report(field, "%s is declared later; move it before this resource", ref)
		} else if err := ref.validate(); err != nil {
			report(field, "%v", err)
		} else {
			report(field, "%s is not in this declaration", ref)
		}
	}
}

// indexPaths maps each declared path to the index of the first resource that uses it.
func (d *Declaration) indexPaths() map[string]int {
	all := make(map[string]int, len(d.Resources))
	for i := range d.Resources {
		p := d.Resources[i].Path()
		if _, twice := all[p]; !twice && p != "" {
			all[p] = i
		}
	}
	return all
}

// checkParents verifies that resource i is not below a declared file and does not precede
// its declared directory.
func (d *Declaration) checkParents(i int, paths map[string]int, report reportFunc) {
	p := d.Resources[i].Path()
	if !path.IsAbs(p) {
		return
	}
	for dir := path.Dir(p); dir != "/"; dir = path.Dir(dir) {
		k, declared := paths[dir]
		switch {
		case !declared:
		case d.Resources[k].Kind() == KindFile:
			report(keyField(d.Resources[i].Kind()), "is below %s, which resource %d declares as a file", dir, k+1)
		case k > i:
			report(keyField(d.Resources[i].Kind()), "its directory %s is declared later, as resource %d; move the directory first", dir, k+1)
		}
	}
}

func (r *Resource) validateFields(values map[string]string, report reportFunc) {
	kind := string(r.Kind())
	in := func(field, format string, args ...any) { report(kind+"."+field, format, args...) }
	switch {
	case r.File != nil:
		r.File.validateFields(values, in)
	case r.Directory != nil:
		checkPath(r.Directory.Path, in)
		checkAccess(r.Directory.Mode, r.Directory.Owner, r.Directory.Group, in)
	case r.Package != nil:
		checkName(r.Package.Name, packageName, "name", "a package", in)
		if v := r.Package.Version; v != "" && !versionText.matches(v) {
			in("version", "invalid version %q", v)
		}
		for _, name := range r.Package.Replaces {
			checkName(name, packageName, "replaces", "a package", in)
			if name == r.Package.Name {
				in("replaces", "a package cannot replace itself")
			}
		}
	case r.Service != nil:
		checkName(r.Service.Name, unitName, "name", "a unit", in)
	case r.Container != nil:
		r.Container.validateFields(in)
	case r.Action != nil:
		r.Action.validateFields(in)
		if r.Adopt {
			report("adopt", "actions cannot be adopted")
		}
	case r.Disk != nil:
		r.Disk.validateFields(in)
		if r.Adopt {
			report("adopt", "disks cannot be adopted; a disk is recognized by its file system ID")
		}
	case r.PoolMember != nil:
		checkIdentity(r.PoolMember.Identity, "identity", in)
		checkIdentity(r.PoolMember.Replaces, "instead_of", in)
		if r.Adopt {
			report("adopt", "pool members cannot be adopted; the agent already manages them")
		}
	case r.FormerMember != nil:
		checkIdentity(r.FormerMember.Identity, "identity", in)
		if other := r.FormerMember.UnlessReplaced; other != "" {
			checkIdentity(other, "unless_instead_of", in)
		}
		if r.Adopt {
			report("adopt", "pool members cannot be adopted; the agent already manages them")
		}
	}
	switch {
	case r.Resolve == "":
	case r.Resolve != ResolveTake && r.Resolve != ResolveKeep:
		report("resolve", "must be take or keep, not %q", r.Resolve)
	case !r.Adopt:
		report("resolve", "requires \"adopt\": true, because only adopted resources can conflict")
	}
}

func checkName(word string, shape namePattern, field, what string, report reportFunc) {
	if !shape.matches(word) {
		report(field, "%q is not a valid name for %s", word, what)
	}
}

func (f *File) validateFields(values map[string]string, report reportFunc) {
	checkPath(f.Path, report)
	checkAccess(f.Mode, f.Owner, f.Group, report)
	if f.Content != "" && f.Template != "" {
		report("template", "content and template are mutually exclusive")
	}
	switch {
	case f.Source == "":
	case f.Content != "" || f.Template != "":
		report("source", "source, content and template are mutually exclusive")
	case path.IsAbs(f.Source) || path.Clean(f.Source) != f.Source || f.Source == "." || strings.HasPrefix(f.Source, ".."):
		report("source", "%q must be a clean relative path below the declaration's directory", f.Source)
	}
	if err := checkTemplate(f.Template, values); err != nil {
		report("template", "%v", err)
	}
	if !f.Secret && len(secretsIn(f.Template, values)) > 0 {
		report("secret", "the template uses a secret; set \"secret\": true")
	}
	if !f.Secret && usesGrant(f.Template) {
		report("secret", "the template uses a grant; set \"secret\": true")
	}
}

func checkPath(p string, report reportFunc) {
	switch {
	case p == "":
		report("path", "is required")
	case !path.IsAbs(p):
		report("path", "%q must begin with /", p)
	case p == "/" || path.Clean(p) != p:
		report("path", "%q must be a clean path, without ., .. or a trailing slash", p)
	case strings.ContainsFunc(p, func(r rune) bool { return r < ' ' || r == 0x7f }):
		report("path", "%q contains control characters", p)
	case len(p) > 4095:
		report("path", "is longer than 4095 bytes")
	default:
		for _, f := range forbiddenPaths {
			if p == f || strings.HasPrefix(p, f+"/") {
				report("path", "paths in %s cannot be declared", f)
			}
		}
	}
}

func checkAccess(mode, owner, group string, report reportFunc) {
	if mode != "" {
		if _, err := ParseMode(mode); err != nil {
			report("mode", "%v", err)
		}
	}
	for _, a := range []struct{ field, name string }{{"owner", owner}, {"group", group}} {
		if a.name != "" && !isAccount(a.name) {
			report(a.field, "%q is not a valid user or group name or ID", a.name)
		}
	}
}

func checkDuration(s string, most time.Duration, field string, report reportFunc) {
	if t, err := time.ParseDuration(s); err != nil || t < time.Second || t > most {
		report(field, "%q must be a duration such as \"2m\", from 1s to %v", s, most)
	}
}

func (c *Container) validateFields(report reportFunc) {
	checkName(c.Name, containerName, "name", "a container", report)
	if c.Image == "" || strings.ContainsFunc(c.Image, func(r rune) bool { return r <= ' ' || r == 0x7f }) {
		report("image", "invalid image name %q", c.Image)
	}
	for name, value := range c.Environment {
		if !variableName.matches(name) || strings.ContainsRune(value, 0) {
			report("environment", "variable %q has an invalid name or value", name)
		}
	}
	for i, m := range c.Mounts {
		for _, p := range []string{m.Source, m.Target} {
			if !path.IsAbs(p) || path.Clean(p) != p || strings.ContainsAny(p, ":\x00") {
				report("mounts", "mount %d: %q must be a clean absolute path", i+1, p)
			}
		}
	}
	for i, p := range c.Ports {
		if p.Host < 1 || p.Host > 65535 || p.Container < 1 || p.Container > 65535 {
			report("ports", "port %d: host and container must be from 1 to 65535", i+1)
		}
		if !slices.Contains([]string{"", "tcp", "udp"}, p.Protocol) {
			report("ports", "port %d: protocol must be tcp or udp, not %q", i+1, p.Protocol)
		}
	}
	if !slices.Contains(restartPolicies, c.Restart) {
		report("restart", "must be one of %s, not %q", strings.Join(restartPolicies[1:], ", "), c.Restart)
	}
}

func (a *Action) validateFields(report reportFunc) {
	checkName(a.Name, actionName, "name", "an action", report)
	if len(a.Command) == 0 || a.Command[0] == "" {
		report("command", "must be a program and its arguments, as a list")
	}
	if len(a.Unless) > 0 && a.Unless[0] == "" {
		report("unless", "must be a program and its arguments, as a list")
	}
	if a.Timeout != "" {
		checkDuration(a.Timeout, 24*time.Hour, "timeout", report)
	}
}

func (k *DataDisk) validateFields(report reportFunc) {
	if !isUUID(k.ID) {
		report("id", "%q must be a lowercase UUID", k.ID)
	}
	checkIdentity(k.Identity, "identity", report)
	checkPath(k.Path, report)
	if !slices.Contains(filesystems, k.Filesystem) {
		report("filesystem", "must be one of %s, not %q", strings.Join(filesystems, ", "), k.Filesystem)
	}
}

func checkIdentity(identity, field string, report reportFunc) {
	if kind, which, _ := strings.Cut(identity, " "); kind != "wwn" && kind != "serial" || which == "" || len(identity) > 300 {
		report(field, "%q must be \"wwn …\" or \"serial …\", as shown by muster inventory", identity)
	}
}

// MaxChecks is the maximum number of health checks in a declaration.
const MaxChecks = 1000

func (d *Declaration) checkHealthChecks(report reportFunc) {
	if len(d.Checks) > MaxChecks {
		report("checks", "more than %d entries", MaxChecks)
	}
	seen := map[string]bool{}
	for i, c := range d.Checks {
		in := func(field, format string, args ...any) {
			report(fmt.Sprintf("check %d (%.64s): %s", i+1, c.ID, field), format, args...)
		}
		switch {
		case c.ID == "" || len(c.ID) > 64:
			in("id", "must be a placement ID of at most 64 bytes")
		case seen[c.ID]:
			in("id", "is a duplicate")
		}
		seen[c.ID] = true
		ValidateProbe(c.Port, c.Path, c.CaughtUp, in)
	}
}

// ValidateProbe validates the port and paths of a health check, and calls found for each
// error.
func ValidateProbe(port int, path, caughtUp string, report func(field, format string, args ...any)) {
	if port < 1 || port > 65535 {
		report("port", "%d must be from 1 to 65535", port)
	}
	for _, p := range []struct{ field, path string }{{"path", path}, {"caught_up", caughtUp}} {
		if p.path != "" && (p.path[0] != '/' || len(p.path) > 1024 || strings.ContainsFunc(p.path, func(r rune) bool { return r <= ' ' || r == 0x7f })) {
			report(p.field, "%q must be a path that begins with /", p.path)
		}
	}
}

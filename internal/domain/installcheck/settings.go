package installcheck

import (
	"fmt"
	"path"
	"regexp"
	"slices"
	"strings"

	"go.yaml.in/yaml/v3"

	"muster.internal/api"
)

// A File is a text file of an image.
type File struct{ Path, Text string }

// Settings are the files that decide whether an image's cloud-init installs the agent.
type Settings struct {
	// Configs are cloud.cfg and the files of cloud.cfg.d. A later file takes precedence.
	Configs []File
	// Identify is ds-identify.cfg, which cloud-init reads before Configs.
	Identify File
	// BootEntries are the files that hold kernel arguments.
	BootEntries []File
	Mounts      []Mount
}

// A Mount is a line of fstab.
type Mount struct {
	Source, Path string
	Options      []string
}

// ParseFstab returns the mounts of an fstab.
func ParseFstab(text string) (all []Mount) {
	for line := range strings.Lines(text) {
		fields := strings.Fields(line)
		if len(fields) < 4 {
			continue
		}
		source, mountPoint, options := fields[0], fields[1], fields[3]
		if source[0] != '#' && mountPoint[0] == '/' {
			all = append(all, Mount{Source: source, Path: path.Clean(mountPoint), Options: strings.Split(options, ",")})
		}
	}
	return all
}

var (
	// agentPaths are the directories in which the boot hook in muster's cloud-init seed puts the agent
	// and its state.
	agentPaths = []string{"/usr/local/bin", "/var/lib/muster-host"}
	// programPaths are the directories from which that boot hook and the agent are executed.
	programPaths = []string{"/var/lib/cloud/instances", "/usr/local/bin"}
)

// contains reports whether the path name is the given directory, or lies below it.
func contains(directory, name string) bool {
	return directory != "" && strings.HasPrefix(name+"/", strings.TrimSuffix(directory, "/")+"/")
}

// kernelLine matches the start of a boot loader's line with kernel arguments.
const kernelLine = `(?m)^\s*(?:linux\w*|options|set kernelopts=)[^#\n]*`

var (
	identifySetting = regexp.MustCompile(`(?m)^(policy|datasource): *["']?(\w+)`)
	kernelArgument  = regexp.MustCompile(kernelLine + `[\s"'](cloud-init=disabled|(?:ci\.)?ds=\w+)`)
	// seedArgument matches a kernel argument that names another seed, which would replace the user data and
	// the vendor data in muster's seed.
	seedArgument = regexp.MustCompile(kernelLine + `ds=nocloud\S*;(?:s|seedfrom)=`)
	// deviceName matches the names that the kernel gives to disks in the order in which it finds them.
	deviceName = regexp.MustCompile(`^/dev/(?:(?:[shv]|xv)d[a-z]+|nvme\d+n\d+p?)\d*$`)
)

// Describe adds the settings that would keep cloud-init from installing the agent to system.Obstacles,
// and the settings that could not be checked to system.Unchecked. It also sets system.NetworkDisabledBy.
func (s Settings) Describe(system *api.ImageSystem) {
	obstacle := func(format string, args ...any) {
		system.Obstacles = append(system.Obstacles, fmt.Sprintf(format, args...))
	}

	// Find the effective value of each relevant cloud-init setting, which is the last one.
	last := map[string]setting{}
	for _, f := range s.Configs {
		document, err := parseYAML(f.Text)
		if err != nil {
			system.Unchecked = append(system.Unchecked, "cloud-init's settings in "+f.Path+", which is not valid YAML")
			continue
		}
		config := mapping(document)
		vendorData := mapping(config["vendor_data"])
		noCloud := mapping(mapping(config["datasource"])["NoCloud"])
		for name, value := range map[string]*yaml.Node{
			"datasource_list":   config["datasource_list"],
			"vendor_data":       config["vendor_data"],
			"enabled":           vendorData["enabled"],
			"disabled_handlers": vendorData["disabled_handlers"],
			"fs_label":          noCloud["fs_label"],
			"seedfrom":          noCloud["seedfrom"],
			"network":           mapping(config["network"])["config"],
		} {
			if value != nil {
				last[name] = setting{f.Path, value}
			}
		}
	}

	if v := last["datasource_list"]; v.Node != nil &&
		!slices.ContainsFunc(v.Content, func(n *yaml.Node) bool { return n.Value == "NoCloud" }) {
		obstacle("datasource_list in %s lacks NoCloud, so cloud-init would not read muster's seed; add NoCloud to it",
			v.file)
	}
	if v := last["fs_label"]; v.Node != nil && !strings.EqualFold(v.Value, "cidata") {
		obstacle("fs_label in %s is not cidata, so cloud-init would not find muster's seed; remove that key", v.file)
	}
	if v := last["seedfrom"]; v.Node != nil && v.Value != "" && v.Tag != "!!null" {
		obstacle("seedfrom in %s replaces muster's seed; remove that key", v.file)
	}
	for _, name := range []string{"vendor_data", "enabled", "disabled_handlers"} {
		if v := last[name]; v.Node != nil && vendorDataSwitches[name](v.Node) {
			obstacle("%s turns vendor_data or its boot hooks off, through which muster installs its agent; "+
				"remove that key", v.file)
			break
		}
	}
	if v := last["network"]; v.Node != nil && v.Value == "disabled" {
		system.NetworkDisabledBy = v.file
	}

	// ds-identify.cfg and the kernel arguments can disable cloud-init, or select another data source.
	for _, m := range identifySetting.FindAllStringSubmatch(s.Identify.Text, 2) {
		key, value := m[1], m[2]
		isDisabled := key == "policy" && value == "disabled"
		hasOtherSource := key == "datasource" && value != "NoCloud"
		if isDisabled || hasOtherSource {
			obstacle("%q in %s keeps cloud-init from reading muster's seed; remove that line", key, s.Identify.Path)
		}
	}
	for _, f := range s.BootEntries {
		if m := kernelArgument.FindStringSubmatch(f.Text); m != nil &&
			!strings.HasSuffix(strings.ToLower(m[1]), "ds=nocloud") {
			obstacle("the kernel argument %.40s in %s keeps cloud-init from reading muster's seed; remove it", m[1],
				f.Path)
			break
		}
		if seedArgument.MatchString(f.Text) {
			obstacle("the kernel argument ds=nocloud in %s names a seed that replaces muster's; remove it", f.Path)
			break
		}
	}

	// fstab can mount the wrong disk, or forbid running the agent's installation.
	for _, m := range s.Mounts {
		if deviceName.MatchString(m.Source) && !slices.Contains(m.Options, "nofail") &&
			!slices.Contains(m.Options, "noauto") {
			system.Unchecked = append(system.Unchecked, fmt.Sprintf(
				"whether %s, which the image mounts at %s, will be on the system disk; use a UUID in /etc/fstab",
				m.Source, m.Path))
		}
	}
	for _, p := range programPaths {
		if m := mountOf(s.Mounts, p); isNoExec(m) {
			obstacle("/etc/fstab mounts %s with noexec, so the agent's installation could not run programs in %s; "+
				"remove that option", m.Path, p)
		}
	}
}

// A setting is a value, and the file that sets it.
type setting struct {
	file string
	*yaml.Node
}

// mountOf returns the innermost mount that contains the path name, or the zero Mount. It ignores the
// mounts that do not happen at boot.
func mountOf(mounts []Mount, name string) (found Mount) {
	for _, m := range mounts {
		if contains(m.Path, name) && len(m.Path) >= len(found.Path) && !slices.Contains(m.Options, "noauto") {
			found = m
		}
	}
	return found
}

// isNoExec reports whether a mount forbids running programs. A later option overrides an earlier one.
func isNoExec(m Mount) (noExec bool) {
	for _, option := range m.Options {
		switch option {
		case "noexec", "user", "users": // user and users imply noexec
			noExec = true
		case "exec":
			noExec = false
		}
	}
	return noExec
}

// vendorDataSwitches has a test for cloud-init's vendor_data setting and for each of its relevant keys.
// A test reports whether the value disables the boot hook through which muster installs its agent.
var vendorDataSwitches = map[string]func(*yaml.Node) bool{
	"vendor_data": func(n *yaml.Node) bool { return n.Kind != yaml.MappingNode },
	"enabled": func(n *yaml.Node) bool {
		return !slices.Contains([]string{"true", "1", "on", "yes"}, strings.ToLower(n.Value))
	},
	"disabled_handlers": func(n *yaml.Node) bool {
		return slices.ContainsFunc(append([]*yaml.Node{n}, n.Content...), func(item *yaml.Node) bool {
			return strings.Contains(resolve(item).Value, "boothook")
		})
	},
}

// disablesVendorData reports whether this value of the key vendor_data disables the boot hook through
// which muster installs its agent. value is nil if the key is absent.
func disablesVendorData(value *yaml.Node) bool {
	values := mapping(value)
	values["vendor_data"] = value
	for name, disables := range vendorDataSwitches {
		if values[name] != nil && disables(values[name]) {
			return true
		}
	}
	return false
}

// resolve returns the node that n refers to if n is an alias, and otherwise n, which may be nil.
func resolve(n *yaml.Node) *yaml.Node {
	if n != nil && n.Alias != nil {
		return n.Alias
	}
	return n
}

// keys holds the values of a YAML mapping.
type keys map[string]*yaml.Node

// get returns the value of a key, or an empty node if the key is missing.
func (k keys) get(name string) *yaml.Node {
	if k[name] == nil {
		return new(yaml.Node)
	}
	return k[name]
}

// mapping returns the values of the YAML mapping n by key, including those merged in with <<. The result
// is empty if n is nil or not a mapping. A repeated key is accepted and its last value wins, as in
// cloud-init; the Go library would reject it.
func mapping(n *yaml.Node) keys {
	all, seen := keys{}, map[*yaml.Node]bool{}
	// add never overwrites a value. So it reads a mapping's own keys from last to first, and the merged
	// mappings after that.
	var add func(n *yaml.Node)
	add = func(n *yaml.Node) {
		n = resolve(n)
		if n == nil || n.Kind != yaml.MappingNode || seen[n] {
			return
		}
		seen[n] = true
		var merged []*yaml.Node
		for i := len(n.Content) - 2; i >= 0; i -= 2 {
			switch key, value := resolve(n.Content[i]), resolve(n.Content[i+1]); {
			case key.Tag == "!!merge" && value.Kind == yaml.SequenceNode:
				merged = append(merged, value.Content...)
			case key.Tag == "!!merge":
				merged = append(merged, value)
			case all[key.Value] == nil:
				all[key.Value] = value
			}
		}
		for _, m := range merged {
			add(m)
		}
	}
	add(n)
	return all
}

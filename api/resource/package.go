package resource

import (
	"slices"
	"strings"
)

// KindPackage is the kind of a Package.
const KindPackage Kind = "package"

// AgentPackage is the package that installs the agent.
const AgentPackage Ref = Ref(KindPackage) + ":muster-host"

// A Package is installed by the machine's own package manager.
type Package struct {
	Name string `json:"name"`
	// Version is exact, or a minimum such as ">=1.0-2", which never causes a downgrade. The default is any version.
	Version string `json:"version,omitempty"`
	// Replaces names the packages that may be removed if they conflict with this package. No other
	// package is ever removed. Only apt supports this field.
	Replaces []string `json:"replaces,omitempty"`
	// SkipRecommended leaves out the packages that this package only recommends.
	SkipRecommended bool `json:"skip_recommended,omitempty"`
}

// IsPinned reports whether the package must have one exact version.
func (p *Package) IsPinned() bool {
	_, isMinimum := CutMinimum(p.Version)
	return p.Version != "" && !isMinimum
}

func (*Package) traits() traits {
	return traits{kind: KindPackage, keyField: "name", canBeAbsent: true}
}

func (p *Package) key() string        { return p.Name }
func (*Package) eachText(visitFunc)   {}
func (*Package) eachSecret(visitFunc) {}
func (*Package) stores() []Store      { return nil }

func (p *Package) cloneInto(r *Resource) {
	r.Package = new(*p)
	r.Package.Replaces = slices.Clone(p.Replaces)
}

func (p *Package) validate(_ scope, report reportFunc) {
	checkName(p.Name, packageName, "name", "a package", report)
	switch version, isMinimum := CutMinimum(p.Version); {
	case p.Version == "":
	case !versionText.matches(version) || !strings.ContainsAny(version, digits): // rejects words such as "latest"
		report("version", `invalid version %q; write an exact one such as 1.0-2, a minimum such as ">=1.0-2", or none`, p.Version)
	case isMinimum && p.Name == AgentPackage.Key():
		report("version", "the agent's package needs an exact version, or none")
	}
	for _, name := range p.Replaces {
		checkName(name, packageName, "replaces", "a package", report)
		if name == p.Name {
			report("replaces", "a package cannot replace itself")
		}
	}
}

func (p *Package) desiredState(map[string]string) (State, error) {
	s := State{FieldType: "installed"}
	if p.Version != "" {
		s[FieldVersion] = p.Version
	}
	return s, nil
}

// IsPackageName reports whether s is valid as the name of a package. A valid name cannot be
// mistaken for an option or a path on a package manager's command line.
func IsPackageName(s string) bool { return packageName.matches(s) }

// IsPackageVersion reports whether s is valid as the version of a package.
func IsPackageVersion(s string) bool { return versionText.matches(s) }

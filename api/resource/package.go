package resource

import "slices"

// KindPackage is the kind of a Package.
const KindPackage Kind = "package"

// AgentPackage is the package that installs the agent.
const AgentPackage Ref = Ref(KindPackage) + ":muster-host"

// A Package is installed by the machine's own package manager.
type Package struct {
	Name    string `json:"name"`
	Version string `json:"version,omitempty"` // default: any version
	// Replaces names the packages that may be removed if they conflict with this
	// one. No other package is ever removed. Only apt supports it.
	Replaces []string `json:"replaces,omitempty"`
	// SkipRecommended leaves out the packages that this one only recommends.
	SkipRecommended bool `json:"skip_recommended,omitempty"`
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
	if p.Version != "" && !versionText.matches(p.Version) {
		report("version", "invalid version %q", p.Version)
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

// IsPackageName reports whether s is valid as the name of a package. No valid name or version looks
// like an option or a path.
func IsPackageName(s string) bool { return packageName.matches(s) }

// IsPackageVersion reports whether s is valid as the version of a package.
func IsPackageVersion(s string) bool { return versionText.matches(s) }

package resource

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

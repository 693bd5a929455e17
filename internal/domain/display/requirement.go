package display

import (
	"strings"

	"muster.internal/api"
)

// RequirementName returns the name of a requirement, in words.
func RequirementName(name api.RequirementName) string {
	return strings.NewReplacer("_", " ", "nic", "NIC").Replace(string(name))
}

// RequirementState returns the label of a requirement's state.
func RequirementState(state api.RequirementState) Label {
	switch state {
	case api.RequirementMet:
		return Label{"met", Good}
	case api.RequirementNotMet:
		return Label{"not met", Danger}
	}
	return Label{"unchecked", Warning}
}

// RequirementNotes returns one line for each reason why a requirement is not met or was not checked.
func RequirementNotes(all api.Requirements) (notes []string) {
	for _, r := range all {
		for _, text := range r.Faults {
			notes = append(notes, RequirementName(r.Name)+": not met: "+text)
		}
		for _, text := range r.Unchecked {
			notes = append(notes, RequirementName(r.Name)+": unchecked: "+text)
		}
	}
	return notes
}

// RequirementFaults returns the reasons why requirements are not met.
func RequirementFaults(all api.Requirements) (faults []string) {
	for _, r := range all {
		faults = append(faults, r.Faults...)
	}
	return faults
}

package webhook

import (
	"slices"
	"strings"

	"muster.internal/api"
)

// SubjectTypes lists the types of the audit log's subjects, sorted. An event's kind is its
// subject type, a dot and its action.
var SubjectTypes = []string{
	"blueprint", "boot-policy", "boot-record", "boot-records", "booter", "budget", "claim", "disk",
	"enrollment-token", "expected-machine", "firmware", "image", "key", "machine", "machine-of", "module",
	"node", "operator", "package", "placement", "power", "provider", "quorum", "quorum-policy", "registration", "rollout", "secret", "shared-identity", "store",
	"webhook", "window",
}

// CheckKinds returns a CodeInvalid problem if a kind does not begin with a subject type. It
// does not check actions, because modules define their own.
func CheckKinds(kinds []string) error {
	for _, kind := range kinds {
		if subjectType, _, _ := strings.Cut(kind, "."); !slices.Contains(SubjectTypes, subjectType) {
			return api.Invalid("kinds", "%q is not a subject type; use TYPE or TYPE.ACTION, where TYPE is one of %s", subjectType, strings.Join(SubjectTypes, ", "))
		}
	}
	return nil
}

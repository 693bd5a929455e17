package httpapi

import (
	"context"
	"net/http"

	"github.com/danielgtaylor/huma/v2"

	"muster.internal/api"
)

type packageVersion struct {
	Version string `path:"version" maxLength:"128"`
}

type packageRef struct {
	Version string `path:"version" maxLength:"128"`
	Arch    string `path:"arch" maxLength:"128" doc:"As in GOARCH, such as amd64"`
	Format  string `path:"format" maxLength:"128" doc:"deb, rpm, pacman, tarball or server"`
}

func (p *packageRef) ref() api.PackageRef {
	return api.PackageRef{Version: p.Version, Arch: p.Arch, Format: api.PackageFormat(p.Format)}
}

// registerPackageRoutes registers the routes for the agent's own packages.
func (a *API) registerPackageRoutes() {
	handleList(a, op{method: get, path: "/v1/packages", id: "list-packages", summary: "List the agent's packages", actions: anyOf(api.ActPackageRead)}, Session.Packages)
	handleJSON(a, op{method: post, path: "/v1/packages", id: "add-package", summary: "Add a package of the agent; its blob must be uploaded first", actions: anyOf(api.ActPackageChange), status: http.StatusCreated},
		func(ctx context.Context, s Session, in *body[api.PackageFile]) (api.AgentPackage, error) {
			return s.AddPackage(ctx, in.Body)
		})
	handleNoContent(a, op{method: remove, path: "/v1/packages/{version}", id: "remove-packages", dryRun: true, summary: "Remove the agent's packages of one version", actions: anyOf(api.ActPackageChange)},
		func(ctx context.Context, s Session, in *packageVersion) error {
			return s.RemovePackages(ctx, in.Version)
		})
	handleJSON(a, op{method: get, path: "/v1/link/packages/{version}/{arch}/{format}", id: "link-package", summary: "Get the signed digest of a package of the agent", actions: anyOf(api.ActLink)},
		func(ctx context.Context, s Session, in *packageRef) (api.SignedPackage, error) {
			return s.LinkPackage(ctx, in.ref())
		})
	handleStream(a, op{method: get, path: "/v1/link/packages/{version}/{arch}/{format}/file", id: "link-package-file", produces: blobMediaType, summary: "Download a package of the agent", actions: anyOf(api.ActLink)},
		func(ctx context.Context, s Session, in *packageRef) (func(huma.Context), error) {
			file, err := s.LinkPackageFile(ctx, in.ref())
			if err != nil {
				return nil, err
			}
			return func(ctx huma.Context) { sendBlob(ctx, "", file) }, nil
		})
}

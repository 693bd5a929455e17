package httpapi

import (
	"maps"

	"github.com/danielgtaylor/huma/v2"

	"muster.internal/api"
)

// documentResponses adds the responses that huma cannot derive from the handler's types. It
// runs after the operation has been registered with huma, because huma omits its default error
// response from an operation that already lists several responses.
func (r *route) documentResponses(path *huma.PathItem) {
	h := map[string]*huma.Operation{
		"GET":    path.Get,
		"HEAD":   path.Head,
		"POST":   path.Post,
		"PUT":    path.Put,
		"PATCH":  path.Patch,
		"DELETE": path.Delete,
	}[r.Method()]
	if r.DryRun && h.Responses["204"] == nil {
		h.Responses["204"] = &huma.Response{Description: "The dry run passed"}
	}
	if r.Produces != "" {
		h.Responses["200"].Content = map[string]*huma.MediaType{r.Produces: {}}
	}
	if r.Produces == api.BlobMediaType {
		// Blobs are sent with http.ServeContent, which handles range requests and conditional requests.
		h.Parameters = append(h.Parameters,
			&huma.Param{
				Name:        "Range",
				In:          "header",
				Schema:      &huma.Schema{Type: huma.TypeString},
				Description: "The bytes to return, such as bytes=1024-",
			})
		maps.Copy(h.Responses, map[string]*huma.Response{
			"206": {
				Description: "Partial Content",
				Content:     map[string]*huma.MediaType{api.BlobMediaType: {}, "multipart/byteranges": {}},
			},
			"304": {Description: "Not Modified"},
			"412": {Description: "Precondition Failed"},
			"416": {Description: "Range Not Satisfiable", Content: map[string]*huma.MediaType{"text/plain": {}}},
		})
	}
}

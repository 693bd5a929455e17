package httpapi

import (
	"maps"

	"github.com/danielgtaylor/huma/v2"
)

// documentResponses adds the responses that huma cannot derive from the handler's types. It
// runs after registration, because huma omits the error response if an operation lists several.
func (o op) documentResponses(path *huma.PathItem) {
	h := map[string]*huma.Operation{get: path.Get, head: path.Head, post: path.Post, put: path.Put, patch: path.Patch, remove: path.Delete}[o.method]
	if o.dryRun && h.Responses["204"] == nil {
		h.Responses["204"] = &huma.Response{Description: "The dry run passed"}
	}
	if o.produces != "" {
		h.Responses["200"].Content = map[string]*huma.MediaType{o.produces: {}}
	}
	if o.produces == blobMediaType { // see http.ServeContent
		h.Parameters = append(h.Parameters,
			&huma.Param{Name: "Range", In: "header", Schema: &huma.Schema{Type: huma.TypeString}, Description: "The bytes to return, such as bytes=1024-"})
		maps.Copy(h.Responses, map[string]*huma.Response{
			"206": {Description: "Partial Content", Content: map[string]*huma.MediaType{blobMediaType: {}, "multipart/byteranges": {}}},
			"304": {Description: "Not Modified"},
			"412": {Description: "Precondition Failed"},
			"416": {Description: "Range Not Satisfiable", Content: map[string]*huma.MediaType{"text/plain": {}}},
		})
	}
}

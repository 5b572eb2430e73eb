//! Derives an operation's route, link and OpenAPI description from its [`Endpoint`].

use axum::extract::State;
use axum::handler::Handler;
use axum::routing::{MethodFilter, MethodRouter, on};
use http::Method;
use plinth_api::{Endpoint, ErrorCode, Nothing};
use serde::Serialize;
use serde::de::DeserializeOwned;
use utoipa::openapi::path::{self, HttpMethod, Parameter, ParameterIn};
use utoipa::openapi::request_body::RequestBodyBuilder;
use utoipa::openapi::{Content, Object, Paths, Ref, RefOr, Required, ResponseBuilder, Schema};
use utoipa::{IntoParams, PartialSchema as _, ToSchema};
use utoipa_axum::router::UtoipaMethodRouter;

use crate::link::LinkRoutes;
use crate::{Answer, Json, Query, document};

/// Describes the response 200 to a change that can be a dry run.
pub const CHANGE_MADE: &str = "The change is durable, was not needed, or passed a dry run";
/// Describes the response 202 to a change of the configuration.
const CHANGE_RECORDED: &str =
    "No epoch is ready. The coordinators recorded the change, and the next epoch will store it";

const JSON: &str = "application/json";

/// A handler that needs only the service's state and the endpoint's request:
/// `async fn(S, Req) -> Answer<Resp>`.
pub trait PlainHandler<S, Req, Resp>:
    Fn(S, Req) -> <Self as PlainHandler<S, Req, Resp>>::Future + Clone + Send + Sync + 'static
{
    /// The future that the handler returns.
    type Future: Future<Output = Answer<Resp>> + Send + 'static;
}

impl<S, Req, Resp, H, F> PlainHandler<S, Req, Resp> for H
where
    H: Fn(S, Req) -> F + Clone + Send + Sync + 'static,
    F: Future<Output = Answer<Resp>> + Send + 'static,
{
    type Future = F;
}

/// A handler with its route, its link and its description. `S` is the state that it still lacks.
///
/// The constructor says how the handler gets its request. That cannot be chosen at run time from the endpoint, because
/// every request type would then be compiled for JSON, queries and links alike.
#[must_use]
pub struct Operation<S> {
    pub(crate) schemas: Schemas,
    pub(crate) paths: Paths,
    pub(crate) service: MethodRouter<S>,
    pub(crate) links: LinkRoutes<S>,
}

type Schemas = Vec<(String, RefOr<Schema>)>;

/// Takes a handler that has no endpoint, and is described by `utoipa::path`.
impl<S> From<UtoipaMethodRouter<S>> for Operation<S> {
    fn from((schemas, paths, service): UtoipaMethodRouter<S>) -> Self {
        Operation { schemas, paths, service, links: LinkRoutes::default() }
    }
}

impl<S: Clone + Send + Sync + 'static> Operation<S> {
    /// Serves an endpoint whose request is a JSON body.
    pub fn json<Req, Resp>(
        endpoint: &Endpoint<Req, Resp>,
        handler: impl PlainHandler<S, Req, Resp>,
    ) -> Self
    where
        Req: DeserializeOwned + ToSchema + Send + 'static,
        Resp: Serialize + ToSchema + 'static,
    {
        Self::custom(endpoint, move |State(state), Json(request)| handler(state, request))
    }

    /// Serves an endpoint whose request is the query of a GET.
    pub fn query<Req, Resp>(
        endpoint: &Endpoint<Req, Resp>,
        handler: impl PlainHandler<S, Req, Resp>,
    ) -> Self
    where
        Req: DeserializeOwned + IntoParams + Send + 'static,
        Resp: Serialize + ToSchema + 'static,
    {
        let handler = move |State(state), Query(request)| handler(state, request);
        Self::new(endpoint, handler, None, Body::of::<Resp>()).parameters::<Req>()
    }

    /// Like [`Operation::json`], and serves the endpoint on links too. Only services may call it.
    pub fn linked_json<Req, Resp>(
        endpoint: &Endpoint<Req, Resp>,
        handler: impl PlainHandler<S, Req, Resp>,
    ) -> Self
    where
        Req: DeserializeOwned + ToSchema + Send + 'static,
        Resp: Serialize + ToSchema + Send + 'static,
    {
        let mut operation = Self::json(endpoint, handler.clone());
        operation.links.add(endpoint, handler);
        operation
    }

    /// Like [`Operation::query`], and serves the endpoint on links too. Only services may call it.
    pub fn linked_query<Req, Resp>(
        endpoint: &Endpoint<Req, Resp>,
        handler: impl PlainHandler<S, Req, Resp>,
    ) -> Self
    where
        Req: DeserializeOwned + IntoParams + Send + 'static,
        Resp: Serialize + ToSchema + Send + 'static,
    {
        let mut operation = Self::query(endpoint, handler.clone());
        operation.links.add(endpoint, handler);
        operation
    }

    /// Like [`Operation::json`], for messages without a schema. The document says only that they are objects.
    pub fn opaque_json<Req, Resp>(
        endpoint: &Endpoint<Req, Resp>,
        handler: impl PlainHandler<S, Req, Resp>,
    ) -> Self
    where
        Req: DeserializeOwned + Send + 'static,
        Resp: Serialize + 'static,
    {
        let handler = move |State(state), Json(request)| handler(state, request);
        Self::new(endpoint, handler, Some(Body::object()), Body::object())
    }

    /// Serves an endpoint with any handler of axum's, such as one that takes no request, needs the caller, or sets
    /// headers. The compiler does not compare the handler's types with the endpoint's.
    ///
    /// The document shows the request as a body, unless it is `Nothing` or the method is GET. Declare a query with
    /// [`Operation::parameters`].
    pub fn custom<Req: ToSchema, Resp: ToSchema, T: 'static>(
        endpoint: &Endpoint<Req, Resp>,
        handler: impl Handler<T, S>,
    ) -> Self {
        let has_body = endpoint.method != Method::GET && Req::name() != Nothing::name();
        Self::new(endpoint, handler, has_body.then(Body::of::<Req>), Body::of::<Resp>())
    }

    fn new<Req, Resp, T: 'static>(
        endpoint: &Endpoint<Req, Resp>,
        handler: impl Handler<T, S>,
        request: Option<Body>,
        response: Body,
    ) -> Self {
        let (filter, method) = convert_method(&endpoint.method);
        let (schemas, paths) = describe(method, endpoint.path, request, response);
        Self::from((schemas, paths, on(filter, handler)))
    }

    /// Sets the tags, the `operationId` from the handler's path, and the summary from the lines of a comment.
    pub fn named(self, tags: &[&str], handler: &str, summary: &[&str]) -> Self {
        self.edit(&|operation| name(operation, tags, handler, summary))
    }

    /// Declares problems that the operation may respond with, as [`Fails`](crate::Fails) does.
    pub fn fails(self, codes: &[ErrorCode]) -> Self {
        self.edit(&|operation| document::declare(operation, codes))
    }

    /// Declares the query's parameters.
    pub fn parameters<Q: IntoParams>(self) -> Self {
        let parameters = Q::into_params(|| Some(ParameterIn::Query));
        self.edit(&|operation| add_parameters(operation, &parameters))
    }

    /// Declares a parameter of the path.
    pub fn path_parameter<T: ToSchema>(self, name: &str, description: &str) -> Self {
        let schema = Ref::from_schema_name(T::name()).into();
        self.required(ParameterIn::Path, name, schema, description)
    }

    /// Declares that the request needs the header `If-Match`.
    pub fn if_match(self, description: &str) -> Self {
        self.required(ParameterIn::Header, "If-Match", String::schema(), description)
    }

    /// Describes the response 200.
    pub fn returns(self, description: &str) -> Self {
        self.edit(&|operation| add_success(operation, "200", description))
    }

    /// Describes the responses to a change of the configuration that the coordinators can record without a ready epoch.
    pub fn returns_made_or_recorded(self) -> Self {
        self.returns(CHANGE_MADE).edit(&|operation| add_success(operation, "202", CHANGE_RECORDED))
    }

    fn required(self, place: ParameterIn, name: &str, schema: RefOr<Schema>, text: &str) -> Self {
        let mut parameter = Parameter::new(name);
        parameter.parameter_in = place;
        parameter.schema = Some(schema);
        parameter.description = Some(text.to_owned());
        self.edit(&|operation| add_parameters(operation, std::slice::from_ref(&parameter)))
    }

    fn edit(mut self, change: &dyn Fn(&mut path::Operation)) -> Self {
        self.paths.paths.values_mut().flat_map(document::operations).for_each(change);
        self
    }
}

// The rest is not generic, so that it is compiled here and not in every service.

/// The description of a JSON body.
struct Body {
    schema: RefOr<Schema>,
    /// The named schemas to which `schema` refers, directly or not.
    components: Schemas,
}

impl Body {
    fn of<T: ToSchema>() -> Body {
        let mut components = vec![(T::name().into_owned(), T::schema())];
        T::schemas(&mut components);
        Body { schema: Ref::from_schema_name(T::name()).into(), components }
    }

    fn object() -> Body {
        Body { schema: Object::new().into(), components: Vec::new() }
    }
}

/// Returns a method as axum and utoipa name it.
fn convert_method(method: &Method) -> (MethodFilter, HttpMethod) {
    match *method {
        Method::GET => (MethodFilter::GET, HttpMethod::Get),
        Method::PUT => (MethodFilter::PUT, HttpMethod::Put),
        Method::PATCH => (MethodFilter::PATCH, HttpMethod::Patch),
        Method::DELETE => (MethodFilter::DELETE, HttpMethod::Delete),
        // `Endpoint` has no constructor for any other method.
        _ => (MethodFilter::POST, HttpMethod::Post),
    }
}

fn describe(
    method: HttpMethod,
    path: &str,
    request: Option<Body>,
    response: Body,
) -> (Schemas, Paths) {
    let mut operation = path::Operation::new();
    let mut schemas = Vec::new();

    if let Some(request) = request {
        let body = RequestBodyBuilder::new().content(JSON, Content::new(Some(request.schema)));
        operation.request_body = Some(body.required(Some(Required::True)).build().into());
        schemas.extend(request.components);
    }

    let success = ResponseBuilder::new().content(JSON, Content::new(Some(response.schema)));
    operation.responses.responses.insert("200".to_owned(), success.build().into());
    schemas.extend(response.components);

    let mut paths = Paths::new();
    paths.add_path_operation(path, vec![method], operation);
    (schemas, paths)
}

fn name(operation: &mut path::Operation, tags: &[&str], handler: &str, summary: &[&str]) {
    for &tag in tags {
        operation.tags.get_or_insert_default().push(tag.to_owned());
    }
    operation.operation_id = handler.rsplit(':').next().map(|name| name.trim().to_owned());
    let lines: Vec<&str> = summary.iter().map(|line| line.trim()).collect();
    operation.summary = Some(lines.join("\n"));
}

fn add_parameters(operation: &mut path::Operation, parameters: &[Parameter]) {
    operation.parameters.get_or_insert_default().extend(parameters.iter().cloned().map(RefOr::T));
}

/// Describes a successful response, which has the same body as the response 200.
fn add_success(operation: &mut path::Operation, status: &str, description: &str) {
    let responses = &mut operation.responses.responses;
    if let Some(RefOr::T(mut response)) = responses.get("200").cloned() {
        description.clone_into(&mut response.description);
        responses.insert(status.to_owned(), RefOr::T(response));
    }
}

#[cfg(test)]
mod tests {
    use plinth_api::foreman::{Echo, HealthQuery};
    use serde_json::json;

    use super::*;
    use crate::{Routes, operations};

    const POST: Endpoint<Echo, Echo> = Endpoint::post("/v1/echo");
    const GET: Endpoint<HealthQuery, Nothing> = Endpoint::get("/v1/echo");
    const DELETE: Endpoint<Nothing, Nothing> = Endpoint::delete("/v1/echo");

    async fn echo((): (), request: Echo) -> Answer<Echo> {
        Ok(Json(request))
    }

    async fn wait((): (), _: HealthQuery) -> Answer<Nothing> {
        Ok(Json(Nothing {}))
    }

    async fn forget() -> Answer<Nothing> {
        Ok(Json(Nothing {}))
    }

    #[test]
    fn a_row_and_its_endpoint_describe_the_operation() {
        let routes: Routes = operations! {
            tag = "tests";

            /// Returns the request,
            /// unchanged.
            service: json(POST, self::echo).fails(&[ErrorCode::Conflict]);
            /// Waits.
            observer: query(GET, wait);
            /// Forgets.
            administrator: custom(DELETE, forget).returns_made_or_recorded();
        };
        let document = serde_json::to_value(routes.openapi()).unwrap();
        let path = &document["paths"]["/v1/echo"];

        let post = &path["post"];
        assert_eq!(post["tags"], json!(["tests"]));
        assert_eq!(post["operationId"], "echo");
        assert_eq!(post["summary"], "Returns the request,\nunchanged.");
        assert_eq!(post["x-plinth-caller"], "service");
        let schema = &post["requestBody"]["content"][JSON]["schema"];
        assert_eq!(schema["$ref"], "#/components/schemas/Echo");
        assert!(document["components"]["schemas"]["Echo"].is_object());
        assert!(post["responses"]["409"]["description"].as_str().unwrap().contains("`conflict`"));

        assert_eq!(path["get"]["parameters"][0]["in"], "query");
        assert!(path["get"]["requestBody"].is_null());

        let responses = &path["delete"]["responses"];
        assert!(path["delete"]["requestBody"].is_null());
        assert_eq!(responses["200"]["description"], CHANGE_MADE);
        assert_eq!(responses["202"]["content"], responses["200"]["content"]);
    }
}

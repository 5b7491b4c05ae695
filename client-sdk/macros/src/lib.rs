//! The attribute `#[calls]`, which only `ogee-sdk` uses. Its module `calls` describes the syntax,
//! and what is derived from it.

use proc_macro2::TokenStream;
use quote::quote;
use syn::{
    Attribute, Expr, FnArg, GenericArgument, Ident, ImplItem, ImplItemFn, ItemImpl, LitInt, LitStr,
    Meta, Pat, PatType, PathArguments, ReturnType, Type, parse_macro_input,
};

/// Adds a blocking method for each method that has `#[call]`, and lists them in a constant `CALLS`.
/// The argument is the name of their group in the documentation.
#[proc_macro_attribute]
pub fn calls(
    group: proc_macro::TokenStream,
    block: proc_macro::TokenStream,
) -> proc_macro::TokenStream {
    let group = parse_macro_input!(group as LitStr);
    let block = parse_macro_input!(block as ItemImpl);
    expand(&group, block).unwrap_or_else(syn::Error::into_compile_error).into()
}

fn expand(group: &LitStr, mut block: ItemImpl) -> syn::Result<TokenStream> {
    let mut blocking = vec![];
    let mut calls = vec![];
    for item in &mut block.items {
        let ImplItem::Fn(method) = item else { continue };
        let Some(attribute) = take_attribute(&mut method.attrs) else { continue };
        let mut parameters = vec![];
        for input in &mut method.sig.inputs {
            if let FnArg::Typed(input) = input {
                parameters.push(Parameter::parse(input)?);
            }
        }
        blocking.push(blocking_method(method, &parameters));
        calls.push(call(group, method, &route(&attribute)?, &parameters)?);
    }
    Ok(quote! {
        #block
        impl crate::blocking::Client { #(#blocking)* }
        pub(crate) const CALLS: &[crate::calls::Call] = &[#(#calls),*];
    })
}

/// Removes `#[call]`, which the compiler does not know, and returns it.
fn take_attribute(attributes: &mut Vec<Attribute>) -> Option<Attribute> {
    let position = attributes.iter().position(|it| it.path().is_ident("call"))?;
    Some(attributes.remove(position))
}

/// The `Option<Route>` that the attribute of a method describes.
fn route(attribute: &Attribute) -> syn::Result<TokenStream> {
    if matches!(attribute.meta, Meta::Path(_)) {
        return Ok(quote!(None));
    }
    let (mut address, mut status, mut field) = (None, quote!(None), quote!(None));
    attribute.parse_nested_meta(|meta| {
        match meta.path.require_ident()?.to_string().as_str() {
            "status" => {
                let code: LitInt = meta.value()?.parse()?;
                status = quote!(Some(#code));
            }
            "field" => {
                let name: LitStr = meta.value()?.parse()?;
                field = quote!(Some(#name));
            }
            method @ ("get" | "put" | "post" | "patch" | "delete") => {
                let path: LitStr = meta.value()?.parse()?;
                address = Some(quote!(method: #method, path: #path));
            }
            _ => return Err(meta.error("expected an HTTP method, `status` or `field`")),
        }
        Ok(())
    })?;
    let address = address.ok_or_else(|| syn::Error::new_spanned(attribute, "expected a route"))?;
    Ok(quote!(Some(crate::calls::Route { #address, status: #status, field: #field })))
}

/// One parameter of a method, and the field of the JSON object that provides it.
struct Parameter {
    name: Ident,
    /// The field with its attributes.
    field: TokenStream,
    /// The argument that is made from the field.
    argument: TokenStream,
    is_in_query: bool,
}

impl Parameter {
    fn parse(input: &mut PatType) -> syn::Result<Self> {
        let Pat::Ident(pattern) = &*input.pat else {
            return Err(syn::Error::new_spanned(input, "expected a name"));
        };
        let name = pattern.ident.clone();
        let (mut owned, mut argument) = owned_form(&input.ty, &quote!(arguments.#name));
        let mut attributes = quote!();
        let mut is_in_query = false;
        if let Some(attribute) = take_attribute(&mut input.attrs) {
            attribute.parse_nested_meta(|meta| {
                match meta.path.require_ident()?.to_string().as_str() {
                    "default" if meta.input.peek(syn::Token![=]) => {
                        let value: Expr = meta.value()?.parse()?;
                        owned = quote!(Option<#owned>);
                        argument = quote!(#argument.unwrap_or(#value));
                    }
                    "default" => attributes = quote!(#[serde(default)]),
                    "flatten" => attributes = quote!(#[serde(flatten)]),
                    "required" => {
                        attributes = quote! {
                            #[serde(deserialize_with = "Option::deserialize")]
                            #[schema(required)]
                        };
                    }
                    "query" => is_in_query = true,
                    _ => return Err(meta.error("expected default, flatten, required or query")),
                }
                Ok(())
            })?;
        }
        let field = quote!(#attributes #name: #owned);
        Ok(Self { name, field, argument, is_in_query })
    }
}

/// The type that JSON is read into for a parameter, and the argument made from `value` of that
/// type.
fn owned_form(parameter: &Type, value: &TokenStream) -> (TokenStream, TokenStream) {
    if let Some(Type::Reference(inner)) = argument_of(parameter, "Option") {
        let owned = owner_of(&inner.elem);
        let lend = if is_unsized(&inner.elem) { quote!(as_deref) } else { quote!(as_ref) };
        return (quote!(Option<#owned>), quote!(#value.#lend()));
    }
    match parameter {
        Type::ImplTrait(_) => (quote!(crate::Selector), value.clone()),
        Type::Reference(reference) => (owner_of(&reference.elem), quote!(&#value)),
        _ if is_named(parameter, "Duration") => (quote!(crate::calls::Seconds), quote!(#value.0)),
        _ => (quote!(#parameter), value.clone()),
    }
}

fn owner_of(borrowed: &Type) -> TokenStream {
    match borrowed {
        Type::Slice(syn::TypeSlice { elem, .. }) => quote!(Vec<#elem>),
        _ if is_named(borrowed, "str") => quote!(String),
        // utoipa goes by the spelling of a type, so it cannot see through an alias.
        _ if is_named(borrowed, "Labels") => quote!(std::collections::BTreeMap<String, String>),
        _ => quote!(#borrowed),
    }
}

fn is_unsized(borrowed: &Type) -> bool {
    matches!(borrowed, Type::Slice(_)) || is_named(borrowed, "str")
}

fn is_named(of: &Type, name: &str) -> bool {
    matches!(of, Type::Path(path) if path.path.is_ident(name))
}

/// The `T` of a type that is written `wrapper<T>`.
fn argument_of<'a>(of: &'a Type, wrapper: &str) -> Option<&'a Type> {
    let Type::Path(path) = of else { return None };
    let last = path.path.segments.last().filter(|last| last.ident == wrapper)?;
    let PathArguments::AngleBracketed(arguments) = &last.arguments else { return None };
    match arguments.args.first()? {
        GenericArgument::Type(argument) => Some(argument),
        _ => None,
    }
}

fn blocking_method(method: &ImplItemFn, parameters: &[Parameter]) -> TokenStream {
    let signature = syn::Signature { asyncness: None, ..method.sig.clone() };
    let name = &signature.ident;
    let doc = format!("See [`crate::Client::{name}`].");
    let arguments = parameters.iter().map(|parameter| &parameter.name);
    quote! {
        #[doc = #doc]
        pub #signature {
            crate::blocking::wait(self.as_async().#name(#(#arguments),*))
        }
    }
}

/// An expression of the type `Call`.
fn call(
    group: &LitStr,
    method: &ImplItemFn,
    route: &TokenStream,
    parameters: &[Parameter],
) -> syn::Result<TokenStream> {
    let name = &method.sig.ident;
    let result = match &method.sig.output {
        ReturnType::Type(_, output) => argument_of(output, "Result"),
        ReturnType::Default => None,
    };
    let result = result.ok_or_else(|| syn::Error::new_spanned(name, "expected a Result"))?;
    let reply = if matches!(result, Type::Tuple(_)) { quote!() } else { quote!(result: #result) };
    let doc = method.attrs.iter().filter(|it| it.path().is_ident("doc"));
    let doc = doc.filter_map(|it| Some(&it.meta.require_name_value().ok()?.value));
    let names = parameters.iter().map(|parameter| &parameter.name);
    let in_query = parameters.iter().filter(|it| it.is_in_query).map(|it| &it.name);
    let fields = parameters.iter().map(|parameter| &parameter.field);
    let arguments = parameters.iter().map(|parameter| &parameter.argument);
    Ok(quote! {{
        #[derive(serde::Deserialize, utoipa::ToSchema)]
        #[serde(deny_unknown_fields)]
        struct Arguments { #(#fields),* }

        #[derive(utoipa::ToSchema)]
        #[allow(dead_code, reason = "only its schema is used")]
        struct Reply { #reply }

        crate::calls::Call {
            name: stringify!(#name),
            group: #group,
            rustdoc: concat!(#(#doc, "\n"),*),
            route: #route,
            parameters: &[#(stringify!(#names)),*],
            in_query: &[#(stringify!(#in_query)),*],
            signature: crate::calls::Signature::of::<Arguments, Reply>,
            start: |client, json| {
                #[allow(unused_variables, reason = "a call may have no parameters")]
                let arguments: Arguments = serde_json::from_value(json)?;
                Ok(Box::pin(async move {
                    client.#name(#(#arguments),*).await.map(crate::calls::to_json)
                }))
            },
        }
    }})
}

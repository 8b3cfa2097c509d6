//! Derives `Encode` and `Decode`. Use the macros through `consensusctl_core`, which re-exports them next to the traits.

use proc_macro2::TokenStream;
use quote::{format_ident, quote};
use syn::{
    Attribute, Data, DeriveInput, Error, Fields, Ident, LitInt, Variant, parse_macro_input, parse_quote,
};

/// The tag that marks the error in the encoding of a `Result`. No variant may have this tag.
const ERROR_TAG: u8 = 255;

/// Derives `Encode`, and for an enum also `Tagged`.
///
/// A struct is encoded as its fields, in the order of their declaration. An enum is a tag byte, then the fields of the
/// variant. The first tag is 0, and each further one is one more than the one before. To keep existing data readable,
/// add variants only at the end, or set their tags.
///
/// Attributes of a variant:
///
/// - `#[codec(tag = 7)]` sets its tag, from which the following variants count on. Tags must be unique and below 255.
/// - `#[codec(option_in_tag)]` encodes its last field, an `Option`, without a flag. The variant takes two consecutive
///   tags instead: the first for `None`, the second for `Some`.
#[proc_macro_derive(Encode, attributes(codec))]
pub fn derive_encode(input: proc_macro::TokenStream) -> proc_macro::TokenStream {
    encode(parse_macro_input!(input)).unwrap_or_else(Error::into_compile_error).into()
}

/// Derives `Decode`, the inverse of [`Encode`], with the same attributes.
#[proc_macro_derive(Decode, attributes(codec))]
pub fn derive_decode(input: proc_macro::TokenStream) -> proc_macro::TokenStream {
    decode(parse_macro_input!(input)).unwrap_or_else(Error::into_compile_error).into()
}

fn encode(input: DeriveInput) -> syn::Result<TokenStream> {
    let cases = cases(&input)?;
    let arms = cases.iter().map(|Case { tag, shape, bindings }| {
        let tag = tag.iter();
        quote!(#shape => {
            #(::consensusctl_core::Encode::encode(&#tag, buf);)*
            #(::consensusctl_core::Encode::encode(#bindings, buf);)*
        })
    });
    // A reference to an enum without variants does not count as uninhabited.
    let value = if cases.is_empty() { quote!(*self) } else { quote!(self) };
    let name = &input.ident;
    let (generics, arguments, bounds) = input.generics.split_for_impl();
    let tagged = matches!(input.data, Data::Enum(_))
        .then(|| quote!(impl #generics ::consensusctl_core::Tagged for #name #arguments #bounds {}));
    let inline = inline_if_newtype(&cases);
    let method = quote! {
        #inline
        fn encode(&self, buf: &mut ::consensusctl_core::bytes::BytesMut) {
            match #value { #(#arms)* }
        }
    };
    let implementation = implement(input, &quote!(::consensusctl_core::Encode), &method);
    Ok(quote!(#implementation #tagged))
}

/// `#[inline]` for a type with a single field, whose methods only pass the call on.
fn inline_if_newtype(cases: &[Case]) -> Option<TokenStream> {
    matches!(cases, [case] if case.bindings.len() == 1).then(|| quote!(#[inline]))
}

fn decode(input: DeriveInput) -> syn::Result<TokenStream> {
    let cases = cases(&input)?;
    let blocks = cases.iter().map(|Case { shape, bindings, .. }| {
        quote!({
            #(let #bindings = ::consensusctl_core::Decode::decode(reader)?;)*
            ::core::result::Result::Ok(#shape)
        })
    });
    let body = if matches!(input.data, Data::Enum(_)) {
        let tags = cases.iter().map(|case| case.tag);
        let what = format!("the tag of {}", input.ident);
        quote!(match reader.u8()? {
            #(#tags => #blocks)*
            other => ::core::result::Result::Err(
                ::consensusctl_core::DecodeError::Invalid { what: #what, value: other.into() }
            ),
        })
    } else {
        quote!(#(#blocks)*)
    };
    let inline = inline_if_newtype(&cases);
    let method = quote! {
        #inline
        fn decode(
            reader: &mut ::consensusctl_core::Reader,
        ) -> ::core::result::Result<Self, ::consensusctl_core::DecodeError> {
            #body
        }
    };
    Ok(implement(input, &quote!(::consensusctl_core::Decode), &method))
}

/// Generates an `impl` of `trait_path` for the type `input`, with `method` as its body. Each type parameter gets the
/// same trait as a bound.
fn implement(mut input: DeriveInput, trait_path: &TokenStream, method: &TokenStream) -> TokenStream {
    for parameter in input.generics.type_params_mut() {
        parameter.bounds.push(parse_quote!(#trait_path));
    }
    let name = &input.ident;
    let (generics, arguments, bounds) = input.generics.split_for_impl();
    quote! {
        #[automatically_derived]
        impl #generics #trait_path for #name #arguments #bounds { #method }
    }
}

/// One case of the generated encoder and decoder: a struct, or an enum variant with its tag. A variant with
/// `option_in_tag` has two cases.
struct Case {
    /// The tag of the variant; `None` for a struct.
    tag: Option<u8>,
    /// Both a pattern and a constructor, such as `Self::Put { key: field0, value: field1 }`.
    shape: TokenStream,
    /// The variables in `shape`, in the order of the encoding.
    bindings: Vec<Ident>,
}

impl Case {
    /// Creates the `Case` for a struct or an enum variant.
    ///
    /// A variant with the attribute `option_in_tag` has two cases. For these, `is_some` says whether the variant's last
    /// field is `Some` or `None`. For all other cases, `is_some` is not set.
    fn new(tag: Option<u8>, path: &TokenStream, fields: &Fields, is_some: Option<bool>) -> syn::Result<Self> {
        fields.iter().try_for_each(|field| refuse_attributes(&field.attrs))?;
        let mut bindings: Vec<_> = (0..fields.len()).map(|number| format_ident!("field{number}")).collect();
        let mut values: Vec<_> = bindings.iter().map(|binding| quote!(#binding)).collect();
        match (is_some, values.last_mut()) {
            (Some(true), Some(last)) => *last = quote!(::core::option::Option::Some(#last)),
            (Some(false), Some(last)) => {
                *last = quote!(::core::option::Option::None);
                bindings.pop();
            }
            _ => {}
        }
        let members = fields.members();
        Ok(Self { tag, shape: quote!(#path { #(#members: #values),* }), bindings })
    }
}

fn cases(input: &DeriveInput) -> syn::Result<Vec<Case>> {
    refuse_attributes(&input.attrs)?;
    let variants = match &input.data {
        Data::Struct(data) => return Ok(vec![Case::new(None, &quote!(Self), &data.fields, None)?]),
        Data::Enum(data) => &data.variants,
        Data::Union(_) => return Err(Error::new_spanned(&input.ident, "a union has no canonical encoding")),
    };
    let mut cases = Vec::<Case>::new();
    let mut tag = 0;
    for variant in variants {
        let name = &variant.ident;
        let attributes = Attributes::of(variant)?;
        tag = attributes.tag.unwrap_or(tag);
        let options: &[_] = if attributes.option_in_tag { &[Some(false), Some(true)] } else { &[None] };
        for is_some in options {
            if tag == ERROR_TAG {
                return Err(Error::new_spanned(name, "tag 255 is reserved for the error of a `Result`"));
            }
            if cases.iter().any(|case| case.tag == Some(tag)) {
                return Err(Error::new_spanned(
                    name,
                    format!("duplicate tag {tag}: an earlier variant has it"),
                ));
            }
            cases.push(Case::new(Some(tag), &quote!(Self::#name), &variant.fields, *is_some)?);
            tag += 1;
        }
    }
    Ok(cases)
}

/// Refuses misplaced attributes. The compiler accepts `#[codec(…)]` anywhere, but only variants have options.
fn refuse_attributes(attributes: &[Attribute]) -> syn::Result<()> {
    let found = attributes.iter().find(|attribute| attribute.path().is_ident("codec"));
    found
        .map_or(Ok(()), |found| Err(Error::new_spanned(found, "`codec` is only for the variants of an enum")))
}

/// The content of a variant's `#[codec(…)]`.
#[derive(Default)]
struct Attributes {
    tag: Option<u8>,
    option_in_tag: bool,
}

impl Attributes {
    fn of(variant: &Variant) -> syn::Result<Self> {
        let mut found = Self::default();
        for attribute in variant.attrs.iter().filter(|attribute| attribute.path().is_ident("codec")) {
            attribute.parse_nested_meta(|meta| {
                if meta.path.is_ident("tag") {
                    found.tag = Some(meta.value()?.parse::<LitInt>()?.base10_parse()?);
                } else if meta.path.is_ident("option_in_tag") && !variant.fields.is_empty() {
                    found.option_in_tag = true;
                } else {
                    return Err(meta.error("expected `tag = N`, or `option_in_tag` on a variant with fields"));
                }
                Ok(())
            })?;
        }
        if variant.discriminant.is_some() && found.tag.is_none() {
            return Err(Error::new_spanned(variant, "a discriminant is not a tag: add `#[codec(tag = N)]`"));
        }
        Ok(found)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_tags_are_compile_errors() {
        let error =
            |variants: TokenStream| encode(parse_quote!(enum E { #variants })).unwrap_err().to_string();
        assert!(
            error(quote!(
                A,
                B,
                #[codec(tag = 1)]
                C
            ))
            .starts_with("duplicate tag 1")
        );
        assert!(
            error(quote!(
                #[codec(tag = 254)]
                A,
                B
            ))
            .starts_with("tag 255 is reserved")
        );
        assert!(
            error(quote!(
                #[codec(tga = 1)]
                A
            ))
            .starts_with("expected `tag = N`")
        );
        assert!(error(quote!(A = 5)).starts_with("a discriminant is not a tag"));
        assert!(
            error(quote!(A(
                #[codec(skip)]
                u8
            )))
            .starts_with("`codec` is only for the variants")
        );
    }
}
